"""Distributed queries: push subexpressions down to each node (scatter) and merge the results (gather).

Start with `cluster.py`. `split.py` is the query planner, `node.py` executes locally, `messages.py` is the wire format.
"""
