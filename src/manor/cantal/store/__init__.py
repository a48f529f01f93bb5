"""The time series database.

Start with `store.py`. `series.py` is the label index, `chunk.py` holds the samples, and `directory.py` persists them.
"""
