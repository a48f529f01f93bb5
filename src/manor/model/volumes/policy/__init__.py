"""The leader's rules for volumes: placement, locks, replication and failover. No I/O.

They take the plain facts of `facts.py`, and change pins. The scheduler's `volume_facts.py` gathers those facts.
"""
