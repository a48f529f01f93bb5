"""Leader election, cluster membership and schedule replication.

Start with `leader_election.py`, whose two tables are the protocol. `node.py` connects it to `membership.py` and
`replication.py`, and gets clock, disk and network injected, so the daemon (`network.py`) and the simulation
(`simulation.py`, checked by `invariants.py`) run the same code. This package does not interpret schedules.
"""
