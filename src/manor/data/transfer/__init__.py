"""A node's part of moving, restoring and loading volumes. This package runs on nodes, as root.

`manor` gives each node an `order.py` over SSH, and `launcher.py` starts a `worker.py` for it. From then on the worker
follows the leader's `manor.model.volumes.coordinator`, and needs the command no more. Start with `worker.py`.
"""
