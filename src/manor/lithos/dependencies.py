"""`depends-on`: whether the services that an instance needs are ready, on this node or on another. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from manor.lithos.validation.results import Instance
from manor.model.network.service_map import Service, ServiceMap

AWAITED_S: Final = 300.0  # then it starts anyway: a service without its database is better than none
STALE_MAP_AWAITED_S: Final = 60.0  # for news of other nodes, which needs a leader


def unready_dependency(
    instance: Instance, services: ServiceMap, ready: Mapping[str, int], waited_s: float
) -> str | None:
    """Return a service that the instance still has to wait for. `ready` counts this node's instances by entry."""
    if waited_s >= AWAITED_S:
        return None
    is_stale = _is_stale(services, instance.name.sandbox, ready)
    trusts_map = not is_stale or waited_s >= STALE_MAP_AWAITED_S
    for name in instance.container.depends_on:
        service = services.services.get(f"{instance.name.sandbox}/{name}")
        if service is None or not service.backends or _ready_here(services, service, ready):
            continue
        if not (trusts_map and _is_ready_elsewhere(services, service)):
            return name
    return None


def _ready_here(services: ServiceMap, service: Service, ready: Mapping[str, int]) -> int:
    backend = service.backends.get(services.node)
    return sum(ready.get(f"{service.sandbox}/{entry}", 0) for entry in backend.entries) if backend else 0


def _is_ready_elsewhere(services: ServiceMap, service: Service) -> bool:
    dead = {name for name, node in services.nodes.items() if node.dead}
    return any(backend.ready for node, backend in service.backends.items() if node not in {services.node, *dead})


def _is_stale(services: ServiceMap, sandbox: str, ready: Mapping[str, int]) -> bool:
    """Return whether the map counts more ready instances on this node than there are, as after a reboot."""
    return any(
        service.backends[services.node].ready > _ready_here(services, service, ready)
        for service in services.services.values()
        if service.sandbox == sandbox and services.node in service.backends
    )
