"""What a named volume is: its identity, its states, and which node has the live copy.

Start with `pin.py`, the record that a majority stores. Only `transitions.py` changes its state, and `merge.py` chooses
between two leaders' records. `coordinator.py` leads moves and restores. None of these does I/O; `presence.py`, the
check on a node before a volume is used, does.
"""
