"""Keep a changed database from starting empty beside its data. No script or setting is read for that.

`ledger.py` records the stores that servers were seen to use. `trial.py` compares a successor with that record, by the
files that `host/databases/survey.py` finds. `master/store_guard.py` holds back its readiness until the verdict.

- Redis holds its log open, and inotify shows which snapshot it reads. A hard link keeps each snapshot until the
  verdict (`snapshots.py`).
- What a failed trial has created stays, but the ledger has its fingerprint, so it never counts as data.
- The leader adds what one node cannot know (`scheduler/roles/database_stores.py`): a rename, a store on another node,
  which counts as having data, and `--allow-empty`.
"""
