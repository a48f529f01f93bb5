"""A VXLAN link with static routes to its peers, through netlink. Functions raise OSError."""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from manor.kernel import netlink

_NUD_PERMANENT, _NTF_SELF = 0x80, 0x02  # linux/neighbour.h
_RTNH_F_ONLINK: Final = 4  # linux/rtnetlink.h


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
    with netlink.route_socket(name) as ip:
        options = {"vxlan_id": vni, "vxlan_local": local.outer, "vxlan_port": port, "vxlan_learning": 0}
        ip.link("add", ifname=name, kind="vxlan", address=local.mac, mtu=mtu, **options)
        with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")
        index = socket.if_nametoindex(name)
        ip.addr("add", index=index, address=local.inner, prefixlen=32)
        ip.link("set", index=index, state="up")


def add_peers(name: str, peers: Iterable[Endpoint]) -> None:
    """Route each peer's subnet to it. Idempotent."""
    with netlink.route_socket(name) as ip:
        index = socket.if_nametoindex(name)
        for peer in peers:
            ip.fdb("replace", ifindex=index, lladdr=peer.mac, dst=peer.outer, state=_NUD_PERMANENT, flags=_NTF_SELF)
            ip.neigh("replace", ifindex=index, dst=peer.inner, lladdr=peer.mac, state=_NUD_PERMANENT)
            ip.route("replace", dst=peer.subnet, gateway=peer.inner, oif=index, flags=_RTNH_F_ONLINK)


def remove_peer(name: str, peer: Endpoint) -> None:
    """Undo `add_peers` for one peer, as far as it is still there."""
    try:
        with netlink.route_socket(name) as ip:
            index = socket.if_nametoindex(name)
            ip.route("del", dst=peer.subnet, oif=index)
            ip.neigh("del", ifindex=index, dst=peer.inner)
            ip.fdb("del", ifindex=index, lladdr=peer.mac, dst=peer.outer)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESRCH):
            raise
