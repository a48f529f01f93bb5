"""List the quiet copies in the service map, each with the nodes that may not isolate it yet. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from manor.model.names import PLAIN_NAME
from manor.model.network.service_map import ServiceMap
from manor.model.round_input import InputNode


def list_quiet(
    data: Mapping[str, Any], parents: Sequence[ServiceMap], nodes: Mapping[str, InputNode]
) -> dict[str, tuple[str, ...]]:
    """Return the map's `quiet` for the schedule `data`. The newest of the `parents` comes first.

    A node leaves a copy's list for good when it reports the generation of a map that had that copy.
    """
    quiet = {}
    for sandbox in filter(PLAIN_NAME.fullmatch, data.get("quiet") or ()):
        # After a network partition, a generation may stand for two different maps.
        if not parents or any(sandbox not in parent.quiet for parent in parents):
            quiet[sandbox] = tuple(sorted(nodes))
            continue
        awaited = {host for parent in parents for host in parent.quiet[sandbox] if host in nodes}
        quiet[sandbox] = tuple(sorted(host for host in awaited if not _has_applied(nodes[host], parents[0])))
    return quiet


def _has_applied(node: InputNode, services: ServiceMap) -> bool:
    return node.state != "dead" and node.report is not None and node.report.routes_generation == services.generation
