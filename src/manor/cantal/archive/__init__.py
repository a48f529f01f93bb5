"""The archive: two weeks of selected metrics on disk, at one sample a minute.

`metrics.py` lists them, `rollup.py` downsamples them, `segment.py` is the file format, `archive.py` owns the files, and
`evaluation.py` runs PromQL on them.
"""
