"""Connect network namespaces with bridges, veth pairs and routes. `rtnetlink.py` makes the single changes.

Functions act on the calling thread's network namespace, except for arguments named `netns_fd`.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel import namespaces
from manor.host.kernel.rtnetlink import (
    SCOPE_LINK,
    Change,
    add_link,
    change_address,
    change_route,
    isolate_port,
    set_mac,
    veth_peer,
)
from manor.host.kernel.rtnetlink import delete_link as delete_link
from manor.host.kernel.rtnetlink import set_master as set_master
from manor.host.kernel.rtnetlink import set_up as set_up

NETFILTER: Final = 12  # linux/netlink.h


def create_bridge(name: str, address: str | None = None, *, mac: str | None = None) -> None:
    """Create a bridge and bring it up, with an address such as `10.77.0.254/24`. Raises FileExistsError.

    Without `mac` it borrows the MAC address of a port, which changes when that port is removed.
    """
    add_link(name, "bridge", mac=mac)
    with _deleted_on_failure(name):
        if address is not None:
            change_address(Change.ADD, name, address)
        set_up(name)


def create_veth(
    host_name: str, inner_name: str, netns_fd: int, bridge: str | None = None, *, isolated: bool = False
) -> None:
    """Create a veth pair with one end in another namespace, and attach the local end to the bridge.

    Isolated ports of a bridge do not reach each other. Neither link exists if this fails. The pair is removed
    together with the other namespace.
    """
    add_link(host_name, "veth", veth_peer(inner_name, netns_fd))
    with _deleted_on_failure(host_name):
        if bridge is not None:
            set_master(host_name, bridge)
        if isolated:
            isolate_port(host_name)
        set_up(host_name)


def create_routed_veth(host_name: str, inner_name: str, netns_fd: int, address: str, gateway: str, group: int) -> None:
    """Create an IPv4-only point-to-point link to another namespace, which gets `address` and a default route.

    The host's end has the address `gateway` and belongs to the link group `group`. If this fails after the pair was
    created, the pair is removed together with the other namespace.
    """

    def configure_inside() -> None:
        set_up("lo")
        set_up(inner_name)
        change_address(Change.ADD, inner_name, address)
        change_route(Change.ADD, gateway, inner_name, scope=SCOPE_LINK)
        _add_default_route(inner_name, gateway)

    mac = (b"\x02\x4d" + socket.inet_aton(address)).hex(":")  # udev would replace a random one a moment later
    add_link(host_name, "veth", veth_peer(inner_name, netns_fd), mac=mac, group=group)
    disable_ipv6(host_name)
    set_up(host_name)
    change_address(Change.ADD, host_name, gateway, scope=SCOPE_LINK)
    change_route(Change.ADD, address, host_name, scope=SCOPE_LINK)
    namespaces.in_network_namespace(netns_fd, configure_inside)


def route_to_loopback(networks: Iterable[str], *, source: str) -> None:
    """Add the address `source` to `lo` and route the networks there. Idempotent."""
    set_up("lo")
    change_address(Change.REPLACE, "lo", source, scope=SCOPE_LINK)
    for network in networks:
        change_route(Change.REPLACE, network, "lo", source=source, scope=SCOPE_LINK)


def delete_loopback_address(address: str) -> None:
    """Undo `route_to_loopback`. The kernel drops the routes once no link has their source address."""
    change_address(Change.DELETE, "lo", address)


def route_links() -> Iterator[tuple[ipaddress.IPv4Network, str]]:
    """Yield the destination and link name of each route in the main table."""
    for line in Path("/proc/thread-self/net/route").read_text().splitlines()[1:]:
        link, destination, *_, mask = line.split()[:8]
        yield ipaddress.IPv4Network((socket.ntohl(int(destination, 16)), int(mask, 16).bit_count())), link


def disable_ipv6(name: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
        Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")


def configure(
    netns_fd: int, name: str, address: str | None = None, *, mac: str | None = None, gateway: str | None = None
) -> None:
    """In another namespace: give a link its hardware address and `ADDRESS/PREFIX`, bring it up, set the default route.

    `lo` is brought up along with it; for that alone, name `lo` and nothing else.
    """

    def inside() -> None:
        if mac is not None:
            set_mac(name, mac)
        set_up("lo")
        if address is not None:
            change_address(Change.ADD, name, address)
        set_up(name)
        if gateway is not None:
            _add_default_route(name, gateway)

    namespaces.in_network_namespace(netns_fd, inside)


def link_names() -> list[str]:
    """The names of all links, by index."""
    return [name for _index_, name in sorted(socket.if_nameindex())]


def routes_ipv4() -> list[str]:
    """Destinations of the main routing table, such as `10.0.0.0/24`; the default route is `0.0.0.0/0`."""
    return [str(destination) for destination, _ in route_links()]


@contextlib.contextmanager
def _deleted_on_failure(name: str) -> Iterator[None]:
    try:
        yield
    except BaseException:
        delete_link(name)
        raise


def _add_default_route(link: str, gateway: str) -> None:
    change_route(Change.ADD, "::/0" if ":" in gateway else "0.0.0.0/0", link, gateway=gateway)
