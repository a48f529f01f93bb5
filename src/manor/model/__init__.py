"""The typed model of a cluster, which nodes and clients share. Nothing here does I/O or reads a clock.

responses.py    what the API returns
actions.py      what clients request of the scheduler; `cluster_actions.py` for nodes and volumes
schedule.py     the leader's decisions, as JSON; `schedule_parts.py` and `role_state.py` read it into structs
reports.py      what a node tells the leader; `round_input.py` is what the leader tells the scheduler
release.py      a release, for its writers and its readers; `declaration.py` is its `role:` section
versions.py     the order of a role's versions, and which of them can run
ingress/        routes, and what a node's ingress serves
network/        the service map, and the state of a node's network
volumes/        which node has a volume's live copy
rules/          the scheduler's rules that clients apply too: update order, handover, readiness
views/          services, releases and volumes as users see them
health/         what counts as a problem
"""
