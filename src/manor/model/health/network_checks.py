"""Problems that the nodes have found in their own networks, and cannot repair."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_nodes
from manor.model.network.status import ClosedPort, NetworkStatus
from manor.model.responses import Kind, Problem


def check_networks(snapshot: HealthSnapshot) -> Iterator[Problem]:
    networks = {
        host: node.report.network
        for host, node in snapshot.nodes.items()
        if node.state == "alive" and node.report is not None and node.report.network is not None
    }
    yield from _broken(snapshot, networks)
    yield from _closed_ports(snapshot, networks)


def _broken(snapshot: HealthSnapshot, networks: Mapping[str, NetworkStatus]) -> Iterator[Problem]:
    """Yield a problem if the service network fails on any node.

    A peer that is down, or does not report on its network, is not expected to respond.
    """
    errors = {}
    for host, network in networks.items():
        peer_faults = "; ".join(fault.text for fault in network.peer_faults if fault.peer in networks)
        if text := network.error or network.overlay_error or network.forwarding_error or peer_faults:
            errors[host] = text
    if errors:
        yield snapshot.problem(
            Kind.NETWORK_BROKEN,
            "critical",
            f"the service network fails on {name_nodes(errors)}: {errors[min(errors)]}",
            errors=errors,
            remedy="Repair what the message names. `manor doctor --cluster NAME` tests the paths between the nodes.",
        )


def _closed_ports(snapshot: HealthSnapshot, networks: Mapping[str, NetworkStatus]) -> Iterator[Problem]:
    by_port: dict[str, dict[str, ClosedPort]] = defaultdict(dict)
    for host, network in networks.items():
        for closed in network.closed_ports:
            if not closed.is_deliberate and closed.open_to is None:
                by_port[closed.port][host] = closed
    for port, by_host in by_port.items():
        first = min(by_host)
        yield snapshot.problem(
            Kind.PORT_CLOSED,
            "warning",
            f"the published port {port} is closed on {name_nodes(by_host)}: {by_host[first].cause}",
            subject=port,
            errors={host: closed.cause for host, closed in by_host.items()},
            remedy=f"On {first}, {by_host[first].remedy}. To keep it closed, deny it in a rule with its number.",
        )
