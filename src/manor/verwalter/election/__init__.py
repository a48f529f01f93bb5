"""Leader election, cluster membership and schedule replication.

Start with `leader_election.py`, whose two tables are the protocol. `node.py` connects it to `membership.py` and
`replication.py`, and gets clock, disk and network injected, so the daemon (`network.py`) and the simulation
in `tests/verwalter/election/` run the same code. This package does not interpret schedules.

Six rules are not obvious:

- Where a minority may lead, two leaders of one epoch can exist on either side of a broken link. A node that hears both
  stays with its current leader instead of switching at every ping.
- A reordered ping names an old schedule. A node never goes back to an ancestor of the schedule it has.
- A reinstalled machine starts at epoch 0. Its packets are accepted from the cluster's current epoch on, even if its
  previous installation had reached a higher one.
- A leader that was paused finds old pongs in its socket. They are not a quorum, and it must not displace its successor.
- A node that is no candidate, such as a forgotten one, sends no votes that would reveal its higher epoch. So it
  responds to an older leader's ping.
- A leader steps down when its timer is late or its cantal is silent. One that neither knows nor hears another node
  keeps leading.
"""
