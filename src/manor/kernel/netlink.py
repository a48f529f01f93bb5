"""Network links, addresses and routes, through netlink.

pyroute2 is imported lazily because the import is slow, and its errors are converted to OSError. Functions act on the
calling thread's network namespace, except for arguments named `netns_fd`.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from manor.kernel import namespaces

if TYPE_CHECKING:
    from pyroute2 import IPRoute

NAME_BYTES_MAX: Final = 15  # linux/if.h: IFNAMSIZ is 16 with the closing zero
NETFILTER: Final = 12  # linux/netlink.h
HEADER: Final = struct.Struct("IHHII")  # struct nlmsghdr: length, type, flags, sequence number, port

_DATAGRAM_BYTES_MAX: Final = 65_536
_RT_SCOPE_LINK: Final = 253
_IFA_F_NODAD: Final = 0x02  # linux/if_addr.h: no duplicate detection, which would delay an IPv6 address by a second


def create_bridge(name: str, address: str | None = None, *, mac: str | None = None) -> None:
    """Create a bridge and bring it up, with an address such as `10.77.0.254/24`. Raises FileExistsError.

    Without `mac` it borrows the MAC address of a port, which changes when that port is removed.
    """
    with route_socket(name) as ip:
        ip.link("add", ifname=name, kind="bridge")
        try:
            if mac is not None:
                ip.link("set", index=_index(name), address=mac)
            if address is not None:
                _add_address(ip, _index(name), address)
            ip.link("set", index=_index(name), state="up")
        except BaseException:
            ip.link("del", ifname=name)
            raise


def create_veth(
    host_name: str, inner_name: str, netns_fd: int, bridge: str | None = None, *, isolated: bool = False
) -> None:
    """Create a veth pair with one end in another namespace, and attach the local end to the bridge.

    Isolated ports of a bridge do not reach each other. Neither link exists if this fails. The pair is removed
    together with the other namespace.
    """
    with route_socket(host_name) as ip:
        master = _index(bridge) if bridge is not None else None
        ip.link("add", ifname=host_name, kind="veth", peer={"ifname": inner_name, "net_ns_fd": netns_fd})
        try:
            index = _index(host_name)
            if master is not None:
                ip.link("set", index=index, master=master)
            if isolated:
                ip.brport("set", index=index, isolated=1)
            ip.link("set", index=index, state="up")
        except BaseException:
            ip.link("del", ifname=host_name)
            raise


def create_routed_veth(host_name: str, inner_name: str, netns_fd: int, address: str, gateway: str, group: int) -> None:
    """Create an IPv4-only point-to-point link to another namespace, which gets `address` and a default route.

    The host's end has the address `gateway` and belongs to the link group `group`. If this fails after the pair was
    created, the pair is removed together with the other namespace.
    """

    def configure_inside() -> None:
        with route_socket(inner_name) as ip:
            index = _index(inner_name)
            ip.link("set", index=_index("lo"), state="up")
            ip.link("set", index=index, state="up")
            ip.addr("add", index=index, address=address, prefixlen=32)
            ip.route("add", dst=f"{gateway}/32", oif=index, scope=_RT_SCOPE_LINK)
            ip.route("add", dst="default", gateway=gateway, oif=index)

    with route_socket(host_name) as ip:
        mac = (b"\x02\x4d" + socket.inet_aton(address)).hex(":")  # udev would replace a random one a moment later
        peer = {"ifname": inner_name, "net_ns_fd": netns_fd}
        ip.link("add", ifname=host_name, kind="veth", address=mac, group=group, peer=peer)
        with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
            Path(f"/proc/sys/net/ipv6/conf/{host_name}/disable_ipv6").write_text("1")
        index = _index(host_name)
        ip.link("set", index=index, state="up")
        ip.addr("add", index=index, address=gateway, prefixlen=32, scope=_RT_SCOPE_LINK)
        ip.route("add", dst=f"{address}/32", oif=index, scope=_RT_SCOPE_LINK)
    namespaces.in_network_namespace(netns_fd, configure_inside)


def route_to_loopback(networks: Iterable[str], *, source: str) -> None:
    """Add the address `source` to `lo` and route the networks there. Idempotent."""
    with route_socket("lo") as ip:
        index = _index("lo")
        ip.link("set", index=index, state="up")
        ip.addr("replace", index=index, address=source, prefixlen=32, scope=_RT_SCOPE_LINK)
        for network in networks:
            ip.route("replace", dst=network, oif=index, prefsrc=source, scope=_RT_SCOPE_LINK)


def make_unreachable(addresses: Iterable[str]) -> None:
    """Add routes that make connections to these IPv4 addresses fail at once."""
    with route_socket("lo") as ip:
        for address in addresses:
            ip.route("add", dst=f"{address}/32", type="unreachable")


def delete_loopback_address(address: str) -> None:
    """Undo `route_to_loopback`. The kernel drops the routes once no link has their source address."""
    with route_socket("lo") as ip:
        ip.addr("del", index=_index("lo"), address=address, prefixlen=32)


def route_links() -> Iterator[tuple[ipaddress.IPv4Network, str]]:
    """Yield the destination and link name of each route in the main table."""
    for line in Path("/proc/thread-self/net/route").read_text().splitlines()[1:]:
        link, destination, *_, mask = line.split()[:8]
        yield ipaddress.IPv4Network((socket.ntohl(int(destination, 16)), int(mask, 16).bit_count())), link


def receive_messages(channel: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Receive one datagram from a netlink socket and yield the type and payload of each message in it."""
    data, offset = channel.recv(_DATAGRAM_BYTES_MAX), 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        yield kind, data[offset + HEADER.size : offset + length]
        offset += (length + 3) & ~3


def delete_link(name: str) -> bool:
    """Delete a link, with its peer if it has one; False when there is none of that name."""
    with route_socket(name) as ip:
        found = ip.link_lookup(ifname=name)
        if not found:
            return False
        ip.link("del", index=found[0])
        return True


def set_master(name: str, bridge: str | None) -> None:
    """Attach a link to a bridge, or detach it."""
    with route_socket(name) as ip:
        ip.link("set", index=_index(name), master=0 if bridge is None else _index(bridge))


def set_up(name: str) -> None:
    """Bring a link up."""
    with route_socket(name) as ip:
        ip.link("set", index=_index(name), state="up")


def configure(
    netns_fd: int, name: str, address: str | None = None, *, mac: str | None = None, gateway: str | None = None
) -> None:
    """In another namespace: give a link its hardware address and `ADDRESS/PREFIX`, bring it up, set the default route.

    `lo` is brought up along with it; for that alone, name `lo` and nothing else.
    """

    def inside() -> None:
        with route_socket(name) as ip:
            index = _index(name)
            if mac is not None:
                ip.link("set", index=index, address=mac)
            ip.link("set", index=_index("lo"), state="up")
            if address is not None:
                _add_address(ip, index, address)
            ip.link("set", index=index, state="up")
            if gateway is not None:
                ip.route("add", family=_family(gateway), dst="default", gateway=gateway, oif=index)

    namespaces.in_network_namespace(netns_fd, inside)


def link_names() -> list[str]:
    """The names of all links, by index. Avoids the slow import of pyroute2."""
    return [name for _index_, name in sorted(socket.if_nameindex())]


def routes_ipv4() -> list[str]:
    """Destinations of the main routing table, such as `10.0.0.0/24`; the default route is `0.0.0.0/0`."""
    return [str(destination) for destination, _ in route_links()]


@contextlib.contextmanager
def route_socket(name: str) -> Iterator[IPRoute]:
    """A netlink socket of the calling thread's namespace; failures are raised as OSError about `name`."""
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise OSError(errno.EINVAL, f"the name of a link has 1 to {NAME_BYTES_MAX} bytes", name)
    try:
        with IPRoute() as ip:
            yield ip
    except NetlinkError as error:
        raise OSError(error.code, os.strerror(error.code), name) from error


def _index(name: str) -> int:
    try:
        return socket.if_nametoindex(name)
    except OSError:
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV), name) from None


def _add_address(ip: IPRoute, index: int, address: str) -> None:
    parsed = ipaddress.ip_interface(address)
    flags = _IFA_F_NODAD if parsed.version == 6 else 0
    ip.addr("add", index=index, address=str(parsed.ip), prefixlen=parsed.network.prefixlen, flags=flags)


def _family(address: str) -> int:
    return socket.AF_INET6 if ipaddress.ip_address(address).version == 6 else socket.AF_INET
