"""Find a container's database servers: `running.py` observes them, and `servers.py` expects those that a command names.

`lithos/instance/database_lock.py` acts on both.
"""
