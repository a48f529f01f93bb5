"""The time series database.

Start with `store.py`. `series.py` is the label index, `chunk.py` holds the samples, and `directory.py` persists them.

A row has one timestamp. Samples read more than 100 ms later, as in a stalled scan, start another row, and so do
scrapes. A query drops the rows in which its series have no sample.
"""
