"""Off-site backups of named volumes, with restic. This package runs on nodes, as root.

`daemon.py` takes the scheduled backups, and `on_node.py` is what `manor backup` calls over SSH. Start with `take.py`.
"""
