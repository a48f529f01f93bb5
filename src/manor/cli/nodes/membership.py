"""`manor setup --remove`. The work is done by `removal.py`."""

from __future__ import annotations

from manor.cli.nodes.removal import DRAINED_WITHIN_S as DRAINED_WITHIN_S
from manor.cli.nodes.removal import NodeRemoval, require_host
from manor.client.timeouts import LEADER_WITHIN_S as LEADER_WITHIN_S
from manor.delivery.progress import Display
from manor.provision.clusters import Cluster
from manor.provision.forgetting import FORGOTTEN_WITHIN_S as FORGOTTEN_WITHIN_S
from manor.provision.joining import JOINED_WITHIN_S as JOINED_WITHIN_S
from manor.provision.joining import T as T
from manor.provision.joining import has_leader as has_leader
from manor.provision.joining import in_parallel as in_parallel
from manor.provision.joining import wait_until_joined as wait_until_joined


def remove_node(cluster: Cluster, login: str, display: Display, *, dry_run: bool = False) -> None:
    """Move a node's volumes, drain it, take it out of the cluster and wipe it. One that is down is only forgotten."""
    host = require_host(cluster, login)
    if dry_run:
        display.node(host.login, "would be drained and removed")
    else:
        NodeRemoval(cluster, display).remove(host)
