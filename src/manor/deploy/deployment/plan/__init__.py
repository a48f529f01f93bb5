"""Turn a request into steps that name their conditions, show them, and ask once. Nothing here changes the cluster.

Start with `steps.py`, then `planner.py`.
"""
