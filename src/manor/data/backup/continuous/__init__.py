"""Continuous backups: PostgreSQL's write-ahead log (WAL) as it is written, and other volumes every few minutes.

They lie in the repository beside the scheduled backups, under tags of their own, so that no earlier release takes one
for a backup. There are four kinds of snapshot:

- a *piece* has WAL segments of one *stream*, which is an unbroken run of one copy's WAL;
- a *base* has a running database's files and the `pg_control` from before they were read. Replaying its stream makes
  it consistent, so it needs no pause and no disk space;
- *settings* are a database's small files that the WAL does not carry, saved whenever they change;
- an *increment* is a backup of any other volume, taken when that has changed.

A restore cuts the WAL at the requested moment and puts it into the base, where PostgreSQL replays it; see
`../timelines.py`. Until the restored database has a base of its own, that one serves its stream too; see `forks.py`.

Start at `service.py` for what a node does, and at `moments.py` and `replay.py` for a restore.
"""
