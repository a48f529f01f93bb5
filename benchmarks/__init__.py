"""Benchmarks of manor against comparable programs, in the same run on the same machine.

Runs alternate with those of the peer, and the result is the ratio of the medians. `python -m benchmarks [NAME...]` runs
them at full size; the tests run them at a small size to keep them working.
"""

import os

# Without cached byte code, every start would recompile modules that users compile only once.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
