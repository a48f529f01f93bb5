"""Restore, load, move, save and remove named volumes, from the operator's computer.

Each operation has a module that turns a typed request into a plan, and then runs it. `submission.py` hands the
replacement of data to the nodes. Start with `move.py`.
"""
