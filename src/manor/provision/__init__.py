"""Set up clusters and reach their nodes over SSH: members, settings, keys and tokens. Start with `clusters.py`."""
