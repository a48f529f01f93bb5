"""Restores to random moments on real nodes, checked against a ledger.

    make restores SEED=1 RESTORES=200 NODES=3    as root; without NODES, an even seed has one node and an odd one three
    make restores MINUTES=20 ARGS=--keep-going   counts wrong restores, and does not stop at the first
    make restores RESTORES=100 ARGS=--rollbacks  rolls back with data and undoes that; see `rollbacks.py`

Two clients write to PostgreSQL and to uploads all the time, and record when each operation was sent and acknowledged.
One that was in flight at a moment may be in or out. Two restores follow each fault of `faults.py`, to moments that are
drawn evenly from all times at which the database acknowledged writes. The checks are:

- The rows, tables and settings are those of the plan's moment, unless its `except:` line allows older settings.
- Each path is as it was at that moment, or as old as the `except:` line allows. Nothing is from after the moment, with
  a tolerance of 10 ms, because the kernel dates changes by its timer tick.
- The timeline is higher than all before, and the repository gets a new span of WAL.
- A restore that fails has changed nothing. It may fail only while the repository is down, or for a moment in a gap; an
  advised moment must then work.
- No fault loses an acknowledged write of the live site.

The counts give the share of moments in a gap, which should stay under 5 %. A history lasts only until the next restore,
so the gap after a restore is a far larger share here than on a real site. The trial seldom draws a moment before a
restored database's first base; `tests/data/backup/continuous/test_timelines.py` restores those.

/var/cache/manor-demo/restores/last/ has the counts, the commands' output and the nodes' journals. To run several trials
at once, give each its own `ARGS=--directory=DIR`.
"""
