"""Keep a changed database from starting empty beside its data. No script or setting is read for that.

`ledger.py` records the stores that servers were seen to use. `trial.py` compares a successor with that record, by the
files that `contents.py` and `redis.py` find. `master/store_guard.py` holds back its readiness until the verdict.
"""
