"""What the command and the node share of a rehearsal. `data/rehearsal/` carries it out.

messages.py  the order that a node gets, and the report that it returns
planning.py  which services an order has, and which node gets it
summary.py   the report in words, and what follows from it
"""
