"""The published ports of sandboxes with `direct-ports`, which behave like Docker's. No I/O.

They pass the node's firewall, and TCP goes straight to a local instance, so that it sees its client's address. Only
ports that the ingress holds count: otherwise, publishing the port of a program on the node would expose or hijack it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from manor.lithos.formats.field_types import contains
from manor.lithos.formats.ingress_ports import IngressPort
from manor.lithos.formats.master_config import MasterConfig
from manor.lithos.formats.sandbox import SandboxConfig
from manor.lithos.network.routing import Endpoint, Frontend, Routes, virtual_ip
from manor.model.network.service_map import ServiceMap
from manor.model.network.status import ClosedPort


def plan_published_ports(
    config: MasterConfig,
    services: ServiceMap,
    routes: Routes,
    ports: Iterable[IngressPort],
    sandbox_of: Callable[[str], SandboxConfig],
) -> dict[tuple[str, int], list[Endpoint]]:
    """(protocol, port) -> the instances that get its connections directly; with none, the ingress gets them.

    While another node has a ready instance, the ingress balances over all nodes.
    """
    published: dict[tuple[str, int], list[Endpoint]] = {}
    for port in ports:
        if (service := services.services.get(port.service)) is None:
            continue
        sandbox = sandbox_of(service.sandbox)
        if not sandbox.direct_ports or not contains(sandbox.allow_published_ports, port.port):
            continue
        endpoints = []
        if port.protocol == "tcp" and port.target is not None:
            endpoints = routes.frontends.get(Frontend(virtual_ip(config, service), "tcp", port.target), [])
        is_local = all(address in routes.container_addresses for address, _ in endpoints)
        published[port.protocol, port.port] = endpoints if is_local else []
    return published


def leave_denied_to_firewall(
    published: Mapping[tuple[str, int], list[Endpoint]], unallowed: Iterable[ClosedPort]
) -> dict[tuple[str, int], list[Endpoint]]:
    """Send a port that the firewall denies by its number to the ingress, because only then do its input rules apply."""
    denied = {closed.port for closed in unallowed if closed.is_deliberate}
    return {
        (protocol, port): [] if f"{port}/{protocol}" in denied else endpoints
        for (protocol, port), endpoints in published.items()
    }
