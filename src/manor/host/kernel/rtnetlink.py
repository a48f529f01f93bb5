"""Single changes to links, addresses, routes and neighbours in the calling thread's network namespace.

See rtnetlink(7). Constants are from linux/rtnetlink.h and the headers that it includes. Functions raise OSError.
"""

from __future__ import annotations

import enum
import errno
import ipaddress
import os
import socket
import struct
from typing import Final

from manor.host.kernel.netlink_messages import ACK, CREATE, EXCLUSIVE, REPLACE, Attributes, encode_attributes, request

NAME_BYTES_MAX: Final = 15  # IFNAMSIZ is 16 with the closing zero
SCOPE_LINK: Final = 253

_NEW_LINK, _NEW_ADDRESS, _NEW_ROUTE, _NEW_NEIGHBOUR = 16, 20, 24, 28  # the next number deletes
_LINK: Final = struct.Struct("4xiII")  # struct ifinfomsg: index, flags, mask of the flags to change
_ADDRESS: Final = struct.Struct("4BI")  # struct ifaddrmsg: family, prefix length, flags, scope, index
_ROUTE: Final = struct.Struct("2B2x4BI")  # struct rtmsg: family, prefix length, table, protocol, scope, type, flags
_NEIGHBOUR: Final = struct.Struct("B3xiHBx")  # struct ndmsg: family, index, state, flags
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_MASTER, _IFLA_LINKINFO = 1, 3, 4, 10, 18
_IFLA_GROUP, _IFLA_NET_NS_FD = 27, 28
_INFO_KIND, _INFO_DATA, _INFO_SLAVE_DATA = 1, 2, 5
_VETH_INFO_PEER, _BRPORT_ISOLATED, _IFF_UP = 1, 33, 1
_IFA_ADDRESS, _IFA_LOCAL, _IFA_F_NODAD = 1, 2, 0x02
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC = 1, 4, 5, 7
_TABLE_MAIN, _PROTOCOL_STATIC, _UNICAST, _UNREACHABLE, _RTNH_F_ONLINK = 254, 4, 1, 7, 4
_NDA_DST, _NDA_LLADDR, _NUD_PERMANENT, _NTF_SELF = 1, 2, 0x80, 0x02
_AF_BRIDGE: Final = 7
_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}


class Change(enum.Enum):
    ADD = enum.auto()  # FileExistsError if it exists
    REPLACE = enum.auto()  # or add
    UPDATE = enum.auto()
    DELETE = enum.auto()


_FLAGS: Final = {Change.ADD: CREATE | EXCLUSIVE, Change.REPLACE: CREATE | REPLACE, Change.UPDATE: 0, Change.DELETE: 0}


def add_link(
    name: str,
    kind: str,
    options: Attributes | None = None,
    *,
    mac: str | None = None,
    mtu: int | None = None,
    group: int | None = None,
) -> None:
    """Create a link that is down. `options` are specific to its kind."""
    info: Attributes = {_INFO_KIND: kind, _INFO_DATA: options}
    _change_link(Change.ADD, name, {_IFLA_ADDRESS: _mac(mac), _IFLA_MTU: mtu, _IFLA_GROUP: group, _IFLA_LINKINFO: info})


def veth_peer(name: str, netns_fd: int) -> Attributes:
    """The options of a veth link whose other end is in that namespace."""
    return {_VETH_INFO_PEER: _link_message(name, {_IFLA_NET_NS_FD: netns_fd})}


def set_up(name: str) -> None:
    _change_link(Change.UPDATE, name, {}, _IFF_UP)


def set_mac(name: str, mac: str) -> None:
    _change_link(Change.UPDATE, name, {_IFLA_ADDRESS: _mac(mac)})


def set_mtu(name: str, mtu: int) -> None:
    _change_link(Change.UPDATE, name, {_IFLA_MTU: mtu})


def set_master(name: str, bridge: str | None) -> None:
    """Attach a link to a bridge, or detach it."""
    _change_link(Change.UPDATE, name, {_IFLA_MASTER: 0 if bridge is None else _index(bridge)})


def isolate_port(name: str) -> None:
    """Keep a port of a bridge from reaching the other isolated ones."""
    _change_link(Change.UPDATE, name, {_IFLA_LINKINFO: {_INFO_SLAVE_DATA: {_BRPORT_ISOLATED: b"\1"}}})


def delete_link(name: str) -> bool:
    """Delete a link, with its peer if it has one; False when there is none of that name."""
    try:
        _change_link(Change.DELETE, name, {})
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        return False
    return True


def change_address(change: Change, link: str, address: str, *, scope: int = 0) -> None:
    """`address` may have a prefix length. IPv6 skips duplicate detection, which would take a second."""
    parsed = ipaddress.ip_interface(address)
    flags = _IFA_F_NODAD if parsed.version == 6 else 0
    header = _ADDRESS.pack(_FAMILIES[parsed.version], parsed.network.prefixlen, flags, scope, _index(link))
    attributes = {_IFA_ADDRESS: parsed.packed, _IFA_LOCAL: parsed.packed}
    _send(change, _NEW_ADDRESS, header + encode_attributes(attributes), link)


def change_route(
    change: Change,
    destination: str,
    link: str | None,
    *,
    gateway: str | None = None,
    source: str | None = None,
    scope: int = 0,
    on_link: bool = False,
) -> None:
    """Without a link the destination is unreachable. With `on_link` the gateway needs no route of its own."""
    network, kind = ipaddress.ip_network(destination), _UNREACHABLE if link is None else _UNICAST
    family, flags = _FAMILIES[network.version], _RTNH_F_ONLINK if on_link else 0
    header = _ROUTE.pack(family, network.prefixlen, _TABLE_MAIN, _PROTOCOL_STATIC, scope, kind, flags)
    attributes: Attributes = {
        _RTA_DST: network.network_address.packed,
        _RTA_OIF: None if link is None else _index(link),
        _RTA_GATEWAY: _ip(gateway),
        _RTA_PREFSRC: _ip(source),
    }
    _send(change, _NEW_ROUTE, header + encode_attributes(attributes), link or destination)


def change_neighbour(change: Change, link: str, address: str, mac: str, *, is_forwarding: bool = False) -> None:
    """A permanent ARP entry. With `is_forwarding`, the `address` to which a tunnel sends the frames for `mac`."""
    family, flags = (_AF_BRIDGE, _NTF_SELF) if is_forwarding else (socket.AF_INET, 0)
    header = _NEIGHBOUR.pack(family, _index(link), _NUD_PERMANENT, flags)
    _send(change, _NEW_NEIGHBOUR, header + encode_attributes({_NDA_DST: _ip(address), _NDA_LLADDR: _mac(mac)}), link)


def _change_link(change: Change, name: str, attributes: Attributes, flags: int = 0) -> None:
    _send(change, _NEW_LINK, _link_message(name, attributes, flags), name)


def _link_message(name: str, attributes: Attributes, flags: int = 0) -> bytes:
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise OSError(errno.EINVAL, f"the name of a link has 1 to {NAME_BYTES_MAX} bytes", name)
    return _LINK.pack(0, flags, flags) + encode_attributes({_IFLA_IFNAME: name, **attributes})


def _send(change: Change, kind: int, body: bytes, subject: str) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as channel:
        list(request(channel, kind + (change is Change.DELETE), ACK | _FLAGS[change], body, subject))


def _index(name: str) -> int:
    try:
        return socket.if_nametoindex(name)
    except OSError:
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV), name) from None


def _ip(address: str | None) -> bytes | None:
    return None if address is None else ipaddress.ip_address(address).packed


def _mac(address: str | None) -> bytes | None:
    return None if address is None else bytes.fromhex(address.replace(":", ""))
