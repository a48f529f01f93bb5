"""Cluster membership and failure detection by gossip (SWIM with the Lifeguard extensions).

An I/O-free core and a thin UDP transport; start with `core.py`, then `messages.py`. Gossip carries no metrics, only the
age of each node's last scan, which exposes a hung scanner.

Packets from a process whose clock was set back look like replays; it is trusted again when it answers a fresh ping.
Member tables and records go only to addresses that have answered a ping, which prevents amplification with a forged
source address.
"""
