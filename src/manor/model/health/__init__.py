"""Cluster health: the one place that decides what counts as a problem.

`find_problems` in `problems.py` applies the `*_checks.py` modules to a `snapshot.py`. Health checks of single instances
are lithos' job.
"""
