"""Random faults on real nodes: `make chaos`. Start reading at `run.py`.

    make chaos SEED=1 MINUTES=30    as root; without SEED, a random one
    make chaos REPLAY=/var/cache/manor-demo/chaos/seed-1.yaml
    make test-chaos                 a saved episode, then one planted defect for each invariant

Three demo nodes run the Django site, PostgreSQL, a Compose project and a cron job, and clients write rows through every
node. An episode injects faults, two or three at a time; then the cluster recovers and is checked. `plan.py` has the
faults of processes, machines, the network and operators. `ARGS="--episode N"` scales the episodes.

A violation prints the seed, the episode's faults and a merged timeline of all logs. The seed fixes the faults and their
order, but not the timing, so a replay may need several tries. Edit the saved list to narrow it down, and pass
`ARGS=--keep` to inspect the nodes. A run needs two cores to itself, or its nodes miss the first invariant.

The harness reads what runs from the host's /proc, and compares that with what manor reports. The invariants are:

1. Availability. While a node can reach a ready instance and its database, a request succeeds within 10 s, with a retry
   each second. Planned changes fail no attempt, except at a drained node. A wait at the open socket of a starting or
   hung instance is excused, and counted, only within 10 s of a fault.
2. Durability. Every acknowledged row is stored, and each data directory is on exactly one node.
3. At most once. Migrations, cron jobs and databases never run twice at once, or twice for one occasion. Jobs write a
   ledger on the host, which no fault reaches.
4. Honest reports. Every restart has a logged cause, no daemon logs a traceback, problems are reported and clear, and a
   deployment's result matches the running code.
5. Recovery. Within 60 s of the last fault there is one leader, one schedule and the wanted instances. An operator first
   repeats a setup or an undo that was interrupted.
6. No leaks. Processes, cgroups, links and rules belong to a running container, and no temporary file remains. Mounts,
   namespaces, descriptors and memory are compared with the start, but restarts hide slow leaks.

A power loss discards what was not synced. An upgrade installs the same code under another version. A clock jump affects
a node's Python programs (`tests/wrong_clock.c`), but not its file times or containers. Delay needs Linux 5.16.

A program that hangs while it starts, and a `READY=1` that is sent while lithos is down, both wait for the site's 60 s
readiness deadline. Either can break the fifth invariant if it is the last fault of an episode.
"""
