"""The cheap part of the self-test, which the supervisor repeats: settings, forwarding, peers and published ports.

Only the full self-test finds node ports that are rejected with "port unreachable" or lose large packets, and a firewall
that forwards only between containers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network import links
from manor.lithos.network.closed_ports import find_closed_ports
from manor.lithos.network.forwarding_check import describe_blocked_forwarding, is_forwarding_blocked
from manor.lithos.network.peer_checks import PeerProbe, find_peer_faults
from manor.lithos.network.routing import Routes
from manor.model.network.service_map import ServiceMap
from manor.model.network.status import ClosedPort, NetworkStatus, PeerFault

TICK_S: Final = 5.0
TICKS_PER_CHECK: Final = 6  # while a probe fails, every tick checks
FAILURES_LEAST: Final = 3  # in a row; a peer may be restarting, or have an older map


class NetworkMonitor:
    def __init__(self, config: MasterConfig) -> None:
        self._config = config
        self._routes = Routes(None, [], [])
        self._closed: list[ClosedPort] = []
        self._ports = NetworkStatus()  # replaced at once, because another thread reads it
        self._failures: dict[PeerProbe, int] = {}
        self._peer_faults: list[PeerFault] = []
        self._forwarding_failures = 0
        self._forwarding_error: str | None = None

    def status(self, error: str | None) -> NetworkStatus:
        return msgspec.structs.replace(
            self._ports,
            error=error,
            overlay_error=self._routes.overlay_error or None,
            forwarding_error=self._forwarding_error,
            peer_faults=self._peer_faults,
        )

    def routes_applied(self, routes: Routes, *, verify: bool) -> None:
        """Update which published ports the firewall closes, and which bypass it.

        Blocks. A connection that goes straight to a container does not pass the firewall's input rules.
        """
        old = self._routes
        if verify or (routes.ingress_ports, routes.published.keys()) != (old.ingress_ports, old.published.keys()):
            self._closed = find_closed_ports(routes.ingress_ports)
        self._routes = routes
        direct = {f"{port}/{protocol}" for (protocol, port), endpoints in routes.published.items() if endpoints}
        closed = {port.port: port for port in self._closed if port.port not in direct}
        self._ports = NetworkStatus(
            checked_ports=[f"{port}/{protocol}" for protocol, port in routes.ingress_ports],
            closed_ports=list(closed.values()),
            bypassing_ports=[port for port in routes.unallowed if not port.is_deliberate and port.port not in closed],
        )

    async def run(self, repair: Callable[[], None]) -> None:
        """Check forwarding and the peers periodically, until cancelled.

        `repair` has the settings verified, and the status published.
        """
        while True:
            for _ in range(TICKS_PER_CHECK):
                await asyncio.sleep(TICK_S)
                if self._routes.cluster_map is not None and not links.is_forwarding():
                    repair()
                if self._failures or self._forwarding_failures:
                    break
            await asyncio.to_thread(self.check_forwarding)
            if self._routes.cluster_map is not None:
                await self.check_peers(self._routes.cluster_map)
                repair()

    def check_forwarding(self) -> None:
        """Update whether a firewall drops the packets of this node's containers. Blocks."""
        is_blocked = is_forwarding_blocked(self._config, self._routes.routed)
        self._forwarding_failures = self._forwarding_failures + 1 if is_blocked else 0
        is_lasting = self._forwarding_failures >= FAILURES_LEAST
        self._forwarding_error = describe_blocked_forwarding() if is_lasting else None

    async def check_peers(self, services: ServiceMap) -> None:
        faults = await find_peer_faults(self._config, services)
        self._failures = {probe: self._failures.get(probe, 0) + 1 for probe in faults}
        self._peer_faults = [faults[probe] for probe, count in self._failures.items() if count >= FAILURES_LEAST]
