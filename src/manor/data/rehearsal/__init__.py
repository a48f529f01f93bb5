"""Try a release on a copy of a project's volumes. It runs on a node as root, in manor-rehearsal@.service.

Start with `procedure.py`. The running release is started on the copy first, as it runs in production during a
migration. That also shows which services cannot be healthy without the outside, so that the new release is not blamed
for those. The order and the report are in `model/rehearsal/`.

supervisor.py  answers verwalter's polls, and protects the node's disk and memory
workspace.py   the directory of the copy, its lock, and its removal
volumes.py     copies the volumes while production runs
resources.py   whether the copy fits
network.py     the copy's private network and its names
services.py    starts, checks and replaces the copy's containers
databases.py   observes each database before and after the release
inventory.py   stores the rows of a database's tables, and finds those that may have changed
row_files.py   compares the rows of one table
locks.py       sums up the samples of a server's locks
"""
