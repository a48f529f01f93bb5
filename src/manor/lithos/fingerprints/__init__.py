"""Observe a project's data, so that the leader can tell whether an update has changed it, or is working on it.

`servers.py` takes the fingerprints of schemas, `volume_scan.py` lists files, `writers.py` tells who
changed them, and `outside.py` looks for databases elsewhere. `observer.py` combines them.
Nothing here writes to a database.
"""
