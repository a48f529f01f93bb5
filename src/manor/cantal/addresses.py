"""Parse and format network addresses (`1.2.3.4:22682`, `[fd00::1]:22682`) and list this machine's.

Interfaces are read with a hand-built netlink dump, because importing a netlink library takes longer than starting the
agent.
"""

from __future__ import annotations

import ipaddress
import re
import socket
import struct
from collections.abc import Iterable
from typing import Final, TypeAlias

from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

ADDRESSES_MAX: Final = 16  # per member
PORT: Final = CANTAL_PORT  # default agent port

_HOST_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")

_RTM_NEWADDR: Final = 20
_RTM_GETADDR: Final = 22
_NLMSG_DONE: Final = 3
_NLM_F_REQUEST_DUMP: Final = 0x301
_IFA_ADDRESS: Final = 1
_IFA_LOCAL: Final = 2
_REPLY_BYTES: Final = 65_536
_REPLIES_MAX: Final = 256


class BadAddress(ManorError):
    """A peer address is malformed or cannot be resolved."""


def ip(text: str) -> IpAddress:
    return ipaddress.ip_address(text)


def join(host: str, port: int) -> str:
    """Format `IP:PORT` canonically. IPv4-mapped IPv6 addresses become plain IPv4."""
    address = ipaddress.ip_address(host.partition("%")[0])
    mapped = getattr(address, "ipv4_mapped", None)
    address = mapped if mapped is not None else address
    return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"


def split(address: str) -> tuple[str, int]:
    """IP and port of an address made by `join`."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def parse_target(text: str, default_port: int) -> tuple[str, int]:
    """Parse a peer address: `IP:PORT`, `[IPv6]:PORT` or `NAME:PORT`, with an optional port. Raises BadAddress."""
    try:
        return str(ipaddress.ip_address(text)), default_port
    except ValueError:
        pass
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        port_text = rest[1:] if rest.startswith(":") else None
        if not bracket or (rest and port_text is None):
            raise BadAddress(f"`{text}` is not a valid address; expected `[IPv6]:PORT`")
        _require_ip(host, text)
    else:
        host, colon, rest = text.partition(":")
        port_text = rest if colon else None
        if not _HOST_NAME.fullmatch(host):
            raise BadAddress(f"`{text}` is not a valid address; expected `IP:PORT`, `[IPv6]:PORT` or `NAME:PORT`")
    if port_text is None:
        return host, default_port
    if not (port_text.isascii() and port_text.isdigit() and 0 < int(port_text) < 65_536):
        raise BadAddress(f"`{text}` has an invalid port; expected 1 to 65535")
    return host, int(port_text)


def _require_ip(host: str, text: str) -> None:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        raise BadAddress(f"`{text}` has no IPv6 address between the brackets") from None


def advertised_addresses(host: IpAddress, port: int, interfaces: Iterable[IpAddress]) -> tuple[str, ...]:
    """The addresses a node bound to `host` can be reached at: that one, or those of all interfaces for a wildcard."""
    if not host.is_unspecified:
        return (join(str(host), port),)
    reachable = [address for address in interfaces if host.version == 6 or address.version == 4]
    reachable = [address for address in reachable if not address.is_link_local]
    wanted = [address for address in reachable if not address.is_loopback] or reachable
    return tuple(dict.fromkeys(join(str(address), port) for address in wanted))[:ADDRESSES_MAX]


def interface_addresses() -> list[IpAddress]:
    """List this machine's addresses in kernel order. Raises OSError."""
    found: list[IpAddress] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as netlink:
        netlink.settimeout(2.0)
        netlink.send(struct.pack("=IHHIIBBBBI", 24, _RTM_GETADDR, _NLM_F_REQUEST_DUMP, 1, 0, 0, 0, 0, 0, 0))
        for _ in range(_REPLIES_MAX):
            if _read_reply(netlink.recv(_REPLY_BYTES), found):
                break
    return found


def _read_reply(reply: bytes, found: list[IpAddress]) -> bool:
    """Add a datagram's addresses; true if it is the last one. Source: rtnetlink(7)."""
    at = 0
    while at + 16 <= len(reply):
        length, kind = struct.unpack_from("=IH", reply, at)
        if kind == _NLMSG_DONE or length < 16:
            return True
        if kind == _RTM_NEWADDR:
            attributes = dict(_attributes(reply[at + 24 : at + length]))
            packed = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)  # IFA_LOCAL: our end of a tunnel
            if packed is not None:
                found.append(ipaddress.ip_address(packed))
        at += length + 3 & ~3
    return False


def _attributes(data: bytes) -> Iterable[tuple[int, bytes]]:
    at = 0
    while at + 4 <= len(data):
        length, kind = struct.unpack_from("=HH", data, at)
        if length < 4:
            return
        yield kind, data[at + 4 : at + length]
        at += length + 3 & ~3
