"""The published ports of sandboxes with `direct-ports`, which behave like Docker's. No I/O.

They pass the node's firewall, and go straight to a local instance, so that it sees its client's address; UDP does so
only in host mode. Only ports that the ingress holds count: otherwise, publishing the port of a program on the node
would expose or hijack it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from manor.host.kernel.conntrack import Flow
from manor.host.lithos_files.field_types import contains
from manor.host.lithos_files.ingress_ports import IngressPort
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.sandbox import SandboxConfig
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

    While another node has a ready instance, the ingress balances over all nodes, unless the port is in host mode.
    """
    published: dict[tuple[str, int], list[Endpoint]] = {}
    for port in ports:
        if (service := services.services.get(port.service)) is None:
            continue
        sandbox = sandbox_of(service.sandbox)
        if not sandbox.direct_ports or not contains(sandbox.allow_published_ports, port.port):
            continue
        endpoints = []
        if port.target is not None and (port.protocol == "tcp" or port.host_mode):
            endpoints = routes.frontends.get(Frontend(virtual_ip(config, service), port.protocol, port.target), [])
        local = [(address, target) for address, target in endpoints if address in routes.container_addresses]
        published[port.protocol, port.port] = local if port.host_mode or local == endpoints else []
    return published


def is_stale_udp_flow(routes: Routes, is_own_address: Callable[[str], bool], flow: Flow) -> bool:
    """Return whether a client of a published UDP port would keep sending to where the port no longer leads."""
    address, port = flow.destination
    endpoints = routes.published.get(("udp", port))
    if flow.protocol != "udp" or endpoints is None:
        return False
    return flow.backend not in (endpoints or [flow.destination]) and is_own_address(address)


def leave_denied_to_firewall(
    published: Mapping[tuple[str, int], list[Endpoint]], unallowed: Iterable[ClosedPort]
) -> dict[tuple[str, int], list[Endpoint]]:
    """Send a port that the firewall denies by its number to the ingress, because only then do its input rules apply."""
    passing = without_denied(published, unallowed)
    return {port: endpoints if port in passing else [] for port, endpoints in published.items()}


def without_denied(ports: Iterable[tuple[str, int]], unallowed: Iterable[ClosedPort]) -> list[tuple[str, int]]:
    """Return the ports that no rule denies by number. Only these pass the firewall's policy."""
    denied = {closed.port for closed in unallowed if closed.is_deliberate}
    return [(protocol, port) for protocol, port in ports if f"{port}/{protocol}" not in denied]
