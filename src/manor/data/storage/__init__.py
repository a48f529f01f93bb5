"""manor-storage.service: attach the replicated volumes that the schedule assigns to this node.

Start with `agent.py`. It runs a `holder.py` for each image. Ceph's lock alone decides who may write, and nothing here
breaks one, so a wrong or outdated schedule only costs time.
"""
