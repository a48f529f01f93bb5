"""TLS certificates for the ingress: automatic HTTPS through ACME, and certificates that users add.

Every node has a full copy of the state (`state.py`, `replica.py`). The leader advances each domain's order one step at
a time (`service.py`, `policy.py`), and stores the result on a majority before the next step, so any node can resume
it. Steps run in a child process (`worker.py`, `acme_client.py`): the daemon never loads the ACME and X.509 libraries.
"""
