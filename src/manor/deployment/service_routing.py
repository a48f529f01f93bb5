"""Wait until every node routes to services that have just become ready.

An instance is ready on its own node first. The others learn of it from a later schedule.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Final

from manor.deployment.services import schedule_of
from manor.http.client import Client
from manor.model.responses import NodeInfo
from manor.model.schedule import found_at

_LISTED_WITHIN_S: Final = 3.0  # a service that is unhealthy or complete is never listed as ready
_APPLIED_WITHIN_S: Final = 20.0
_POLL_S: Final = 0.1


def wait_for_routing(agent: Client, services: Collection[str]) -> list[str]:
    """Return the live nodes that stay behind. `services` are `PROJECT/SERVICE`. Raises ClientError."""
    network = _wait_until_listed(agent, services)
    generation = found_at(network, "generation")
    if not isinstance(generation, int) or found_at(network, "confirmed_generation") == generation:
        return []
    deadline = time.monotonic() + _APPLIED_WITHIN_S
    while True:
        nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        behind = [name for name, node in nodes.items() if _is_behind(node, generation)]
        if not behind or time.monotonic() > deadline:
            return behind
        time.sleep(_POLL_S)


def _wait_until_listed(agent: Client, services: Collection[str]) -> object:
    """Return the service map, once it has a ready instance of each of the services that has instances."""
    deadline = time.monotonic() + _LISTED_WITHIN_S
    while True:
        network = found_at(schedule_of(agent.get("/v1/schedule")), "network")
        if not any(_is_starting(network, service) for service in services) or time.monotonic() > deadline:
            return network
        time.sleep(_POLL_S)


def _is_starting(network: object, service: str) -> bool:
    backends = found_at(network, "services", service, "backends")
    if not isinstance(backends, dict):
        return False
    has_instances = any(found_at(backend, "entries") for backend in backends.values())
    return has_instances and not any(found_at(backend, "ready") for backend in backends.values())


def _is_behind(node: NodeInfo, generation: int) -> bool:
    """Return whether a node has yet to apply this generation of the routes.

    A node without a running lithos, or with an older one, reports no `network` and is not awaited.
    """
    if node.state != "alive" or node.mode.mode == "maintenance" or node.report is None:
        return False
    return node.report.network is not None and node.report.routes_generation < generation
