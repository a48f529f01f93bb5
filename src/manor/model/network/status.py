"""What lithos has observed about this node's network. It is part of status.json, and of the node's report."""

from __future__ import annotations

import msgspec


class PeerFault(msgspec.Struct, frozen=True, kw_only=True):
    """Another node is up, but service traffic does not reach it."""

    peer: str
    text: str


class ClosedPort(msgspec.Struct, frozen=True, kw_only=True):
    """A port such as `80/tcp` that the node's firewall closes. It is deliberate if the rule names the port."""

    port: str
    cause: str
    remedy: str
    is_deliberate: bool = False
    open_to: str | None = None  # a whole network or interface that passes; it may have a load balancer
    deny_command: str | None = None  # closes it by its number


class NetworkStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The faults that lithos cannot repair.

    Attributes:
        checked_ports: those of the ingress that it knows of.
        bypassing_ports: direct ports that are open to everybody, although the firewall's own rules would close them.
    """

    error: str | None = None
    overlay_error: str | None = None  # declared ports work without that network
    forwarding_error: str | None = None  # a firewall drops the packets of containers
    peer_faults: list[PeerFault] = []
    checked_ports: list[str] = []
    closed_ports: list[ClosedPort] = []
    bypassing_ports: list[ClosedPort] = []
