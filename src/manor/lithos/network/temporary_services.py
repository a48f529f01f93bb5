"""Services that the self-test adds to this node's service map, so that it needs neither a release nor a leader."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.host.lithos_files.ingress_ports import IngressPort
from manor.model.network.service_map import ServiceMap

LIFETIME_S: Final = 600


class TemporaryServices(msgspec.Struct, frozen=True):
    """The self-test's services, stored in RUNTIME_DIR/self-test/services.json.

    `forwarding` has the kernel's settings before the test.
    """

    services: ServiceMap
    ports: list[IngressPort]
    forwarding: dict[str, str]


def read_temporary(path: Path, *, max_age_s: float = LIFETIME_S) -> TemporaryServices | None:
    """Return the self-test's services, or None.

    The file expires, in case the test was killed together with its watchdog.
    """
    try:
        if abs(time.time() - path.stat().st_mtime) > max_age_s:
            return None
        return msgspec.json.decode(path.read_bytes(), type=TemporaryServices)
    except (OSError, msgspec.MsgspecError):
        return None


def merge_maps(cluster: ServiceMap, temporary: ServiceMap) -> ServiceMap:
    """Add the self-test's services to the cluster's map.

    The cluster's map always wins: if it has come to conflict with the temporary one, that is ignored.
    """
    nodes = temporary.nodes | cluster.nodes
    if cluster.tunnel_port is None:
        nodes |= {
            name: msgspec.structs.replace(nodes[name], subnet=node.subnet) for name, node in temporary.nodes.items()
        }
    merged: dict[str, Any] = {
        "node": cluster.node or temporary.node,
        "nodes": nodes,
        "services": temporary.services | cluster.services,
        "tunnel_port": cluster.tunnel_port or temporary.tunnel_port,
    }
    try:
        return ServiceMap(**msgspec.structs.asdict(cluster) | merged)
    except ValueError:
        return cluster
