"""A multi-node cluster on one machine, built from Linux namespaces, for `manor demo` and the system tests.

Nodes run the same package and daemons as real machines. Start with `main.py`, then `node.py`.
"""
