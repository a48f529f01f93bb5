"""One question, all nodes: the parts of a query that each node can answer for itself go there, the rest is done here.

Read `cluster.py` first. `split.py` says which parts those are and how their answers become one, `node.py` answers for
this node, `messages.py` is what travels between nodes. This room knows members by id, name and address only.
"""
