"""A VXLAN link with static routes to its peers, through netlink. Functions raise OSError."""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Iterable
from typing import NamedTuple

from manor.host.kernel import netlink
from manor.host.kernel.netlink_messages import Attributes
from manor.host.kernel.rtnetlink import Change, add_link, change_address, change_neighbour, change_route, set_mtu

_ID, _LOCAL, _LEARNING, _PORT = 1, 4, 7, 15  # IFLA_VXLAN_* of linux/if_link.h
_IP_MTU = 14
_HEADER_BYTES = 50  # IPv4, UDP, VXLAN and Ethernet


class Endpoint(NamedTuple):
    """One machine of the tunnel.

    Attributes:
        outer: its address on the real network.
        inner: its address on the link, which also determines its MAC address.
        subnet: the addresses behind it.
    """

    outer: str
    inner: str
    subnet: str

    @property
    def mac(self) -> str:
        return (b"\x02\x56" + socket.inet_aton(self.inner)).hex(":")


def create_link(name: str, local: Endpoint, *, vni: int, port: int, mtu: int) -> None:
    """Create an IPv4-only link that learns nothing from the packets it receives, replacing one of that name."""
    netlink.delete_link(name)
    options: Attributes = {_ID: vni, _LOCAL: socket.inet_aton(local.outer), _LEARNING: b"\0", _PORT: port.to_bytes(2)}
    add_link(name, "vxlan", options, mac=local.mac, mtu=mtu)
    netlink.disable_ipv6(name)
    change_address(Change.ADD, name, local.inner)
    netlink.set_up(name)


def fit_mtu(name: str, local: Endpoint, peers: Iterable[Endpoint], *, at_most: int) -> None:
    """Set the largest MTU with which the routes to all peers carry the link's packets in one piece."""
    mtu = at_most
    with socket.socket(type=socket.SOCK_DGRAM) as lookup:
        with contextlib.suppress(OSError):  # the address is not up yet
            lookup.bind((local.outer, 0))
        for peer in peers:
            with contextlib.suppress(OSError):  # no route
                lookup.connect((peer.outer, 1))  # sends nothing
                mtu = min(mtu, lookup.getsockopt(socket.IPPROTO_IP, _IP_MTU) - _HEADER_BYTES)
    set_mtu(name, mtu)


def add_peers(name: str, peers: Iterable[Endpoint]) -> None:
    """Route each peer's subnet to it. Idempotent."""
    for peer in peers:
        change_neighbour(Change.REPLACE, name, peer.outer, peer.mac, is_forwarding=True)
        change_neighbour(Change.REPLACE, name, peer.inner, peer.mac)
        change_route(Change.REPLACE, peer.subnet, name, gateway=peer.inner, on_link=True)


def remove_peer(name: str, peer: Endpoint) -> None:
    """Undo `add_peers` for one peer, as far as it is still there."""
    try:
        change_route(Change.DELETE, peer.subnet, name)
        change_neighbour(Change.DELETE, name, peer.inner, peer.mac)
        change_neighbour(Change.DELETE, name, peer.outer, peer.mac, is_forwarding=True)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESRCH):
            raise
