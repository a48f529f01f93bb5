"""Random operator commands on real nodes.

Each project has a stateless service with a secret, and one that stores rows: `shop` (also deployed as `store`) in
PostgreSQL on a named volume, with `pg_dump`; `wiki` in a wrapped PostgreSQL, on the image's `VOLUME`; `notes` in SQLite
with a WAL, in a `./data` that has a local run's database; `cache` in Redis with its default settings, behind a shell;
and `photos` in a `./uploads` with tracked and untracked files, where every upload also deletes one.

    make sequences SEED=1 COMMANDS=300    as root; without SEED, a random one
    make sequences MIX=data MINUTES=20    only projects, volumes and backups, on two nodes
    make sequences REPLAY=/var/cache/manor-demo/sequences/seed-1.yaml

Two administrators, a deployer and an operator run the steps of `plan.py` on one to four demo nodes, while a client
writes rows. `model.py` records what they may expect, and after each step the cluster has 200 s to match it. The harness
reads the nodes' disks and processes from the host. `defects.py` plants defects to prove these invariants:

- Every acknowledged write is served, unless an explicit command gave it up. No stale or empty data is served silently.
- A file that a service deleted stays deleted.
- Two database servers never run on one directory, and a booting node starts only what it may.
- A node acknowledges no write to a volume that was given to another, or that write is reported.
- A client on a dead node holds no lock.
- A restore names the migration that its data lacks, and only the next deployment runs it.
- A command that reports success did what it said, and a service that it has started responds at once.
- The last backup of a volume id is never deleted unasked.
- Valid credentials work, and revoked ones do not.
- No container restarts without need, and no running service is signalled or handed a killed child.

A violation leaves the commands' output and the nodes' journals in /var/cache/manor-demo/sequences/last/. Narrow down
the saved list by editing it; impossible steps are skipped. `ARGS=--keep` leaves the nodes running. After a violation,
`ARGS="--keep --resume"` deletes the last step's project and goes on, and overwrites the logs.

One node with the latest schedule always stays up. A project uses one volume at a time, and no release fails. Commands
run one at a time, as root, without WireGuard. `tests/chaos/` has upgrades and concurrent deployments.
"""
