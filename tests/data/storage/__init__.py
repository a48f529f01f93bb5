"""Replicated volumes on real Ceph daemons.

The random faults are power loss of one, two or all nodes and during a move, pauses, partitions in one or both
directions, a full pool, and killed daemons. The old holder always returns. Clients write through every node. Each
acknowledged write must be read back, and no two may have been given the same position.
"""
