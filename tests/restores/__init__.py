"""Restores to random moments on real nodes, checked against a ledger. See docs/internals/restore-trial.md."""
