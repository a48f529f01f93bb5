"""Benchmarks of manor against comparable programs, in the same run on the same machine.

Runs alternate with those of the peer, and the result is the ratio of the medians. `python -m benchmarks [NAME...]` runs
them at full size; the tests run them at a small size to keep them working.
"""

import os

# Where byte code is switched off, every start of ours compiles anew what users' machines compile once.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
