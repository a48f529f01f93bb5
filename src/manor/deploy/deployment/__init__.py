"""Change a project on a cluster. Start with `deploy.py`; `change.py` has the steps that other commands take too.

assemble/   from source to a frozen release
plan/       from a request to steps, hazards and one question
execute/    carry out the steps, and verify their conditions
runs/       one-off containers
nodes/      drains and reboots

The other modules are what these share.
"""
