"""Ceph on one node: its settings, its daemons, and the pool of RBD images. It knows nothing of schedules.

Start with `config.py`. `on_node.py` serves `manor storage`, and `manor.data.storage` puts volumes on the images.
"""
