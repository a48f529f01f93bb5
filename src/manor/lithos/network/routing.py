"""Load balancing and isolation for one node, computed from the service map and the local containers. No I/O.

Each port of a service has two frontends. Its virtual IP is for clients on this node and leads to instances anywhere.
Its node port is for other nodes and leads to local instances only. Local instances are judged by their current state
rather than by the map, so a crash takes effect here without a round trip to the leader.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from manor.kernel.conntrack import Flow
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.master_config import MasterConfig
from manor.lithos.formats.services import Backend, ClusterNode, Service, ServiceMap, parse_service_port
from manor.lithos.formats.state import Record

Endpoint = tuple[str, int]


class Frontend(NamedTuple):
    """What a client connects to."""

    address: str
    protocol: str
    port: int


@dataclass(slots=True)
class Routes:
    """Where new connections go.

    Attributes:
        frontends: the endpoints of each, repeated by weight; none means that connections are refused.
        instances: the names of the local instances that belong to a service.
    """

    node_address: str | None
    members: list[str]
    dead: list[str]
    frontends: dict[Frontend, list[Endpoint]] = field(default_factory=dict)
    instances: set[str] = field(default_factory=set)

    def is_stale(self, flow: Flow) -> bool:
        """Whether to forget a tracked flow. TCP may finish on a removed instance; UDP would stick to it for ever."""
        endpoints = self.frontends.get(Frontend(flow.destination[0], flow.protocol, flow.destination[1]))
        if endpoints is None or flow.backend in endpoints:
            return False
        is_untranslated = flow.backend == flow.destination  # it began while the table was missing
        return is_untranslated or flow.protocol == "udp" or flow.backend[0] in self.dead


def gateway_address(config: MasterConfig) -> str:
    """The host's address on every routed link."""
    return str(ipaddress.IPv4Network(config.routed_addresses)[1])


def virtual_ip(config: MasterConfig, service: Service) -> str:
    prefix = config.service_addresses.split(".", 2)
    return f"{prefix[0]}.{prefix[1]}.{service.number >> 8}.{service.number & 255}"


def plan_routes(config: MasterConfig, services: ServiceMap, records: Iterable[Record]) -> Routes:
    """Choose all endpoints: ready instances, else draining ones, else nodes that may have one by now."""
    nodes = {name: node.address for name, node in services.nodes.items() if node.address and not node.dead}
    members = {node.address for node in services.nodes.values() if node.address}
    own_address = services.nodes.get(services.node, ClusterNode()).address
    routes = Routes(own_address, sorted(members), dead=sorted(members - set(nodes.values())))
    host_address = own_address or gateway_address(config)
    serving: dict[str, list[Record]] = defaultdict(list)
    for record in filter(_is_serving, records):
        serving[InstanceName.parse(record.name).entry].append(record)
    for service in services.services.values():
        here = service.backends.get(services.node, Backend())
        current = [one for entry in here.entries for one in serving[f"{service.sandbox}/{entry}"]]
        local = current + [one for entry in here.draining for one in serving[f"{service.sandbox}/{entry}"]]
        remote = [
            (nodes[name], one) for name, one in service.backends.items() if name in nodes and name != services.node
        ]
        routes.instances.update(one.name for one in local)
        for text, node_port in service.ports.items():
            port, protocol = parse_service_port(text)
            ready = _endpoints((one for one in current if one.state == "running"), protocol, port, host_address)
            inbound = ready or _endpoints(local, protocol, port, host_address)
            routes.frontends[Frontend(virtual_ip(config, service), protocol, port)] = (
                ready + [(address, node_port) for address, one in remote for _ in range(one.ready)]
                or inbound + [(address, node_port) for address, one in remote if one.draining]
                or [(address, node_port) for address, _ in remote]
            )
            if own_address is not None:
                routes.frontends[Frontend(own_address, protocol, node_port)] = inbound
    return routes


def _is_serving(record: Record) -> bool:
    """Whether it became ready, is healthy and has not been sent its stop signal."""
    is_up = record.state in ("running", "stopping") and record.term_sent_at is None
    return is_up and record.ready_at is not None and record.stop_reason is None


def _endpoints(records: Iterable[Record], protocol: str, port: int, host_address: str) -> list[Endpoint]:
    found = []
    for record in records:
        sockets = record.ports if protocol == "tcp" else ()
        if f"0.0.0.0:{port}" in sockets or f"{host_address}:{port}" in sockets or record.address is None:
            found.append((host_address, port))  # a socket that lithos holds for it, or the host's network
        elif record.link_group is not None:
            found.append((record.address, port))
    return found


def visible_names(
    config: MasterConfig, services: ServiceMap, sandbox: str, networks: Mapping[str, Collection[str]]
) -> dict[str, str]:
    """Host name -> virtual IP, of the services that a sandbox may reach. `networks`: those each sandbox has joined."""
    joined = set(networks.get(sandbox, ()))
    shared: dict[str, str] = {}
    aliases: dict[str, str] = {}
    own: dict[str, str] = {}
    for name, service in services.services.items():
        if service.sandbox != sandbox and joined.isdisjoint(networks.get(service.sandbox, ())):
            continue
        role, _, daemon = name.partition("/")
        address = virtual_ip(config, service)
        shared |= {f"{one}.{role}": address for one in (daemon, *service.aliases)}
        if service.sandbox == sandbox:
            aliases |= dict.fromkeys(service.aliases, address)
            own |= {daemon: address, f"{daemon}.{role}": address}
    return shared | aliases | own
