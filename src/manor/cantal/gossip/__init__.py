"""Cluster membership and failure detection by gossip (SWIM with the Lifeguard extensions).

An I/O-free core and a thin UDP transport; start with `core.py`, then `messages.py`. Gossip carries no metrics, only the
age of each node's last scan, which exposes a hung scanner.
"""
