"""manor-storage.service: attach the replicated volumes that the schedule assigns to this node.

Start with `agent.py`. It runs a `holder.py` for each image. Ceph's lock alone decides who may write, and nothing here
breaks one, so a wrong or outdated schedule only costs time.

In a failover, the leader pins the volume to another node, whose agent maps the image. Ceph refuses that while the old
holder responds. Once it is silent, the kernel blocklists it and takes the lock. So a node whose verwalter alone is cut
off keeps the image, and goes on serving.

- The mount is `sync`, or a file that is never flushed would be lost with its node. A conversion and a new volume's
  first start are exempt.
- A fenced node could still read from its page cache, so a direct read each second probes the image.
- A node that dies just after it has copied a volume to its disk may have newer writes. The image is served again only
  once that node is forgotten.
"""
