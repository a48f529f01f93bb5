"""What a named volume is: its identity, its states, and which node has the live copy.

Start with `pin.py`, the record that a majority stores. Only `transitions.py` changes its state, and `merge.py` chooses
between two leaders' records. `coordinator.py` leads moves and restores. `host/volumes/` has what is on a node's disk.
"""
