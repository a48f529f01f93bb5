"""Named volumes on one node. `model/volumes/` has the cluster's rules for them.

Start with `disk/`, a volume's directory, and `presence.py`, the check before a volume is used.
"""
