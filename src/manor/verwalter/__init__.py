"""verwalter, the cluster scheduler: it elects a leader, computes a schedule, and applies it on every node.

It never starts a service itself: it renders config files and runs the commands that the node's administrators allow.
Start with `daemon.py`.
"""
