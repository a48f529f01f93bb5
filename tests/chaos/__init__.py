"""Random faults on real nodes: `make chaos`. docs/internals/chaos.md has the method; start reading at `run.py`."""
