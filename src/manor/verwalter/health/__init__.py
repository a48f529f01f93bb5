"""Cluster health: the one place that decides what counts as a problem.

`problems.py` has the pure function `find_problems`, which applies the `*_checks.py` modules to a
`snapshot.py`. `monitor.py` runs it in the daemon, for `GET /v1/problems` and the `manor_problem` series; commands read
the result through `client.py`. Health checks of single instances are lithos' job.
"""
