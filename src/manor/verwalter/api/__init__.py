"""verwalter's HTTP API: `routes.py` is the route table, and the other modules hold the handlers.

Any node serves any request, forwarding it to the leader or to a named node (`forwarding.py`). Response types are in
`manor.model.responses`.
"""
