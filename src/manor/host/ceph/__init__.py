"""Ceph on one node: its settings, its daemons, and the pool of RBD images. It knows nothing of schedules.

Start with `config.py`. `on_node.py` serves `manor storage`, and `manor.data.storage` puts volumes on the images.

Each storage node runs a monitor and an OSD, but no manager. That would need more memory than both, and neither I/O nor
a failover uses it. The state of the placement groups is read from their OSDs, which is also more current.

The daemons run in `manor_storage.slice`, whose memory is protected: a node without memory needs its OSD to write dirty
pages. Any holder of a key reaches all volumes, so the keys are root's.
"""
