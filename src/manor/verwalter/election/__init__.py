"""Who leads, who belongs to the cluster, and how schedules get from node to node.

`leader_election.py` is the core (read it first: its two tables are the protocol), `replication.py` the other one,
`membership.py` what both count by. `node.py` wires them together; it gets clock, disk and network from outside, so
the daemon (`network.py`) and the simulation (`simulation.py`, judged by `invariants.py`) run the same code. This room
never knows what a schedule means.
"""
