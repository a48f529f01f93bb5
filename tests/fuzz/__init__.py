"""Fuzz manor's own parsers in process, with Hypothesis. See `python -m tests.fuzz --help`."""
