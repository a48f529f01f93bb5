"""Numbers from elsewhere and to elsewhere: scraped targets, StatsD, remote-write.

Each kind has its file here: what `NAME.KIND.yaml` may say, and the task that does it. They run on the event loop; what
came in is handed to the scan thread through an `Inbox`, which is in `integration.py`, the one to read first.
"""
