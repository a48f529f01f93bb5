"""Random operator commands on real nodes. See docs/internals/sequences.md.

Each project has a stateless service with a secret, and one that stores rows: `shop` (also deployed as `store`) in
PostgreSQL on a named volume, with `pg_dump`; `wiki` in a wrapped PostgreSQL, on the image's `VOLUME`; `notes` in SQLite
with a WAL, in a `./data` that has a local run's database; `cache` in Redis with its default settings, behind a shell;
and `photos` in a `./uploads` with tracked and untracked files, where every upload also deletes one.
"""
