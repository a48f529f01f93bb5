"""Replicated volumes on real Ceph daemons.

The random faults are power loss of one, two or all nodes and during a move, pauses, partitions in one or both
directions, a full pool, and killed daemons. The old holder always returns. Clients write through every node. Each
acknowledged write must be read back, and no two may have been given the same position.

`make chaos-storage` injects each kind of fault twice, or as many as fit into `MINUTES=`. With
`MANOR_STORAGE_DEBIAN=13`, the nodes have Ceph 18. They map images with `rbd_stand_in.py`, so a power loss discards a
volume's page cache, but not what an OSD has written. `tests/machines/` tests the kernel's client, also while memory is
exhausted.

After a change to fencing or to Ceph's settings, use `FAULTS=200` and `MANOR_PRESSURE_MINUTES=60`, which take hours.
"""
