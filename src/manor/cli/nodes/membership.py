"""`manor setup --remove`. The work is done by `removal.py`."""

from __future__ import annotations

from manor.cli.nodes.removal import NodeRemoval, require_host
from manor.delivery.progress import Display
from manor.provision.clusters import Cluster


def remove_node(cluster: Cluster, login: str, display: Display, *, dry_run: bool = False) -> None:
    """Move a node's volumes, drain it, take it out of the cluster and wipe it. One that is down is only forgotten."""
    host = require_host(cluster, login)
    if dry_run:
        display.node(host.login, "would be drained and removed")
    else:
        NodeRemoval(cluster, display).remove(host)
