"""Which backup a restore uses for a volume. No I/O.

Each kind of backup offers candidates (`candidates.py`), and `choose` in `chooser.py` picks one. A candidate is the very
`BackupSnapshot` that the node gets as its order, with all its parts, so the node has nothing left to choose.

Start at `chooser.py`. `facts.py` has the input and result of a plan, and `project.py` what depends on other volumes.
"""
