"""Carry out a plan (`executor.py`), and wait for its conditions (`verifier.py`)."""
