"""Builds on a node. Start with `supervisor.py`, which runs as root and confines `worker.py`."""
