"""What becomes of a bad release. No I/O. Start with `decision.py`, which is the manual's table.

    detectors -> Fault --+
    data.py -> DataState +-> decide -> Action -> the scheduler's `failed_starts.py` or `watch_judge.py`
    settings -> Setting -+

`detectors.py` collects the faults of a start, with one deadline (`deadlines.py`) and one rule for outside causes
(`excuses.py`). `model/verdict.py` says whether a release that has served is clearly worse. `waits.py` has what an
update waits for, and `states.py` what it has come to.

A fingerprint can show that data has changed. It cannot show that old code can read what new code wrote. So nothing here
calls a rollback safe: it says what was compared, and what was not.
"""
