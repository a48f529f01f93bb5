"""The lithos command-line programs, one module each. `tree.py` is the daemon."""
