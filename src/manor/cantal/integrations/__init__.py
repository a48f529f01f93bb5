"""Integrations: scraping Prometheus targets, receiving StatsD, and remote write.

Each module has the schema of its `NAME.KIND.yaml` and an asyncio task. Incoming samples reach the scan thread through
an `Inbox` (`integration.py`).
"""
