"""The TCP ports that an instance has open, and those that it must open. Nodes, scheduler and client share this rule."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

EPHEMERAL_PORTS: Final = range(32768, 61000)  # the default of `ip_local_port_range`; they differ at each start


class ListeningPorts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The listening ports of a container. Those in `loopback` cannot be reached from outside of it."""

    reachable: tuple[int, ...] = ()
    loopback: tuple[int, ...] = ()


class ExpectedPorts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Where the new instances of a service must listen.

    Attributes:
        required: one port of each group must be open.
        inherited: ports of the predecessor. One may be closed, as long as it has not moved.
        known: all ports that the predecessor had or the release names. Any other suggests that a port has moved.
    """

    required: tuple[tuple[int, ...], ...] = ()
    inherited: tuple[int, ...] = ()
    known: tuple[int, ...] = ()

    def missing(self, ports: ListeningPorts) -> list[int]:
        """Return the closed ports that keep an instance from being ready."""
        reachable = set(ports.reachable)
        missing = {port for group in self.required if reachable.isdisjoint(group) for port in group}
        if not self.inherited and not reachable and missing.isdisjoint(ports.loopback):
            return []  # nothing shows that it is a server
        lost = set(self.inherited) - reachable
        if self._has_moved(lost, ports):
            missing |= lost
        return sorted(missing)

    def listens_elsewhere(self, ports: ListeningPorts) -> bool:
        """Return whether a port is missing although the instance has evidently opened what it is going to."""
        missing = set(self.missing(ports))
        return bool(missing) and (self._has_moved(missing, ports) or self.listens_as_before(ports))

    def listens_as_before(self, ports: ListeningPorts) -> bool:
        """Return whether the instance has opened the ports of its predecessor."""
        return bool(self.inherited) and set(self.inherited) <= set(ports.reachable)

    def describe_fault(self, ports: ListeningPorts) -> str:
        """Return where an instance listens instead of the missing ports, and the remedy."""
        missing = self.missing(ports)
        local = [port for port in missing if port in ports.loopback]
        if local:
            return f"listens on port {_listed(local)} only at localhost; make it listen on 0.0.0.0"
        fault = f"listens on port {_listed(ports.reachable)}, not on {_listed(missing)}"
        if set(missing).isdisjoint(self.inherited):
            return f"{fault}; correct the port in its `ports`, domains, health check or settings"
        return f"{fault} as before; if that is intended, name only the new port in its `expose`, `ports` and domains"

    def _has_moved(self, closed: set[int], ports: ListeningPorts) -> bool:
        has_unknown = any(port not in self.known and port not in EPHEMERAL_PORTS for port in ports.reachable)
        return has_unknown or not closed.isdisjoint(ports.loopback)


def _listed(ports: Iterable[int]) -> str:
    return ", ".join(map(str, ports))
