"""What a named volume is: its identity, its states, and which node has the live copy.

Start with `pin.py`, the record that a majority stores. Only `transitions.py` changes its state, and `merge.py` chooses
between two leaders' records. These do no I/O. `presence.py` is the check on a node before a volume is used.
"""
