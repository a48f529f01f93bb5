"""Check that the node's firewall forwards the packets of containers. Blocking.

A datagram leaves a running container for the mirror address, which lithos' table sends back to the sender. So it passes
the forward chains of all firewalls, as the traffic between services does, and reaches no program.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable
from functools import partial
from typing import Final

from manor.host.kernel import namespaces
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.state import Record
from manor.lithos.network.forward_rules import iptables_obstacles, nftables_obstacles
from manor.lithos.network.routing import mirror_address

RETURN_WITHIN_S: Final = 1.0


def is_forwarding_blocked(config: MasterConfig, containers: Iterable[Record]) -> bool:
    """Return whether the datagram of a routed container is lost. False if there is none to send it."""
    for record in containers:
        with contextlib.suppress(OSError), _socket_in(record) as channel:  # it has just exited
            channel.bind((record.address, 0))
            channel.settimeout(RETURN_WITHIN_S)
            channel.sendto(b"manor", (mirror_address(config), channel.getsockname()[1]))
            try:
                channel.recv(1)
            except TimeoutError:
                return True
            return False
    return False


def _socket_in(record: Record) -> socket.socket:
    create = partial(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    return namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", create)


def describe_blocked_forwarding() -> str:
    """Return the problem, with the firewall that causes it if its rules show that."""
    unknown = "let its forward chain accept the interfaces `lr-*`, in both directions"
    obstacles = [*iptables_obstacles(), *nftables_obstacles(), unknown]
    return f"a firewall cuts services off from each other: {obstacles[0]}"
