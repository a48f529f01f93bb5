"""Say where a container listens, for the message of a failed health check."""

from __future__ import annotations

from typing import Final

from manor.config.errors import name_first
from manor.host.kernel.tcp_sockets import listening_addresses
from manor.lithos.network import dns
from manor.lithos.validation.results import Address

_LISTED_MAX: Final = 5


def describe_open_ports(pid: int) -> str:
    """Return a clause with the listening TCP sockets in a process's network namespace, without our name server's."""
    sockets = [(host, port) for host, port in listening_addresses(pid) if str(host) != dns.ADDRESS]
    if not sockets:
        return "the container listens on no TCP port"
    addresses = [str(Address(host, port)) for port, host in sorted({(port, str(host)) for host, port in sockets})]
    listed = name_first(addresses, _LISTED_MAX)
    if any(host.is_loopback or host.is_unspecified for host, _ in sockets):
        return f"the container listens on {listed}"
    return f"the container listens on {listed}, but not on localhost"
