"""Released names of `manor.provision` that manor no longer uses."""

from __future__ import annotations

from typing import Any

import msgspec

from manor.client.wait import retry
from manor.http.client import Client
from manor.provision.clusters import Cluster, Host
from manor.provision.node_config import _send


def run_on_node(cluster: Cluster, host: Host, document: dict[str, Any]) -> dict[str, Any]:
    return msgspec.structs.asdict(_send(cluster, host, document))


def another_agent(self: Cluster) -> Client:
    """Fail over after losing a node. Waits up to a minute, because all may be restarting."""
    return retry(self.any_agent)
