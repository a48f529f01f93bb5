"""Random operator commands on real nodes. See docs/internals/sequences.md."""
