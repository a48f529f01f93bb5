"""Plan the self-test: which nodes probe each other, and the services through which they do. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from manor.lithos.self_test.protocol import DECLARED_PORT, ENTRY, NETWORKS, SANDBOX, View
from manor.model.network.allocation import TUNNEL, allocate
from manor.model.network.service_map import (
    NODE_PORTS,
    SERVICE_NUMBERS,
    SUBNET_NUMBERS,
    Backend,
    ClusterNode,
    Service,
    ServiceMap,
)

GROUP_MAX: Final = 5
_PORTS: Final = (f"{DECLARED_PORT}/tcp", f"{DECLARED_PORT}/udp")


def split_into_groups(names: Sequence[str]) -> list[Sequence[str]]:
    """Split the nodes into groups of at most GROUP_MAX.

    Groups are interleaved, because nodes that were added together tend to share a network.
    """
    count = math.ceil(len(names) / GROUP_MAX)
    return [names[first::count] for first in range(count)]


def agreeing_nodes(views: Mapping[str, View], addresses: Mapping[str, str | None]) -> list[str]:
    """Return the largest set of nodes with equal service maps that list them alive at their addresses.

    Nodes without a map agree with each other.
    """

    def is_listed(name: str, view: View) -> bool:
        if view.nodes is None:
            return True
        return name in view.nodes and not view.nodes[name].dead and view.nodes[name].address == addresses[name]

    maps = {name: (view.nodes, view.tunnel_port) for name, view in views.items() if is_listed(name, view)}
    return max(([name for name in maps if maps[name] == wanted] for wanted in maps.values()), key=len, default=[])


def plan_services(views: Mapping[str, View], addresses: Mapping[str, str | None]) -> ServiceMap:
    """Plan one service on each of these agreeing nodes.

    Without an overlay network, plan the one that the leader would.
    """
    names = {node: f"{SANDBOX}/probe{index}" for index, node in enumerate(views)}
    first = next(iter(views.values()))
    tunnel = {TUNNEL: first.tunnel_port} if first.tunnel_port else {}
    port_names = [f"{name}:{port}" for name in names.values() for port in _PORTS]
    taken_ports = _taken(view.ports for view in views.values())
    ports = allocate([TUNNEL, *port_names], tunnel | taken_ports, NODE_PORTS)
    numbers = allocate(names.values(), _taken(view.numbers for view in views.values()), SERVICE_NUMBERS)
    subnets = allocate(sorted(views), {}, SUBNET_NUMBERS)
    services = {
        name: Service(
            sandbox=SANDBOX,
            number=numbers[name],
            ports={port: ports[f"{name}:{port}"] for port in _PORTS},
            backends={node: Backend(entries=(ENTRY,), ready=1)},
            networks=NETWORKS,
        )
        for node, name in names.items()
    }
    nodes = {node: ClusterNode(address=addresses[node], subnet=subnets[node]) for node in views}
    return ServiceMap(version=1, nodes=nodes, services=services, tunnel_port=ports[TUNNEL])


def _taken(lists: Iterable[list[int]]) -> dict[str, int]:
    return {str(value): value for values in lists for value in values}
