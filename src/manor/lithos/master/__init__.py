"""The master daemon: startup, the event loop around the supervisor, and status reporting.

Read `lifecycle.py` first, then `loop.py`.
"""
