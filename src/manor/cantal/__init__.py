"""cantal: decentralised monitoring. Each agent collects metrics every 2 seconds, stores an hour of them, discovers its
peers by gossip and serves PromQL for the whole cluster.

Start with `agent.py`. `query_client.py` is the supported Python API, and the only module other tools import.
"""
