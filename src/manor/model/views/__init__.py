"""Projects as their users see them: services, releases and volumes, derived from the schedule and the nodes' reports.

The commands `manor ps`, `releases` and `volumes` compute these on the client, and the
API computes the same for the web UI. Nothing here does I/O. Start with `overview.py`.
"""
