"""Off-site backups of named volumes, with restic. It runs on nodes as root, except for the plan of a restore.

`daemon.py` takes the scheduled backups, and `on_node.py` is what `manor backup` calls over SSH. Start with `take.py`.
"""
