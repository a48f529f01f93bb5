"""A node's part of the self-test: start a built-in container like any other, and probe the network from it.

`session.py` serves the requests of `protocol.py`. `deploy/provision/proof.py` sends them to several nodes in step.
"""
