"""List and delete IPv4 connection tracking entries that were translated (DNAT) or are still unanswered.

This speaks netlink directly because pyroute2 needs milliseconds per entry, and a busy node has tens of thousands.
Constants are from linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from manor.kernel import netlink

TIMEOUT_S: Final = 10.0

_GET, _DELETE = 0x0101, 0x0102
_REQUEST, _ACK, _DUMP = 0x1, 0x4, 0x300
_ERROR, _DONE = 2, 3
_TUPLE_ORIG, _TUPLE_REPLY, _STATUS = 1, 2, 3
_TUPLE_IP, _TUPLE_PROTO = 1, 2
_NESTED: Final = 0x8000
_SEEN_REPLY, _DST_NAT = 1 << 1, 1 << 5
_PROTOCOLS: Final = {b"\x06": "tcp", b"\x11": "udp"}
_ATTRIBUTE: Final = struct.Struct("HH")
_IPV4_HEADER: Final = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg


class Flow(NamedTuple):
    """A connection that the client addressed to `destination` and that was sent to `backend`."""

    protocol: str
    destination: tuple[str, int]
    backend: tuple[str, int]


def delete_flows(is_stale: Callable[[Flow], bool]) -> int:
    """Delete the selected flows of this thread's network namespace and return their number. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netlink.NETFILTER) as channel:
        channel.settimeout(TIMEOUT_S)
        entries = map(_attributes, _request(channel, _GET, _DUMP))
        stale = [entry[_TUPLE_ORIG] for entry in entries if (flow := _flow(entry)) and is_stale(flow)]
        for original in stale:
            key = _ATTRIBUTE.pack(_ATTRIBUTE.size + len(original), _TUPLE_ORIG | _NESTED) + original
            with contextlib.suppress(FileNotFoundError):  # it expired meanwhile
                list(_request(channel, _DELETE, _ACK, key))
    return len(stale)


def _request(channel: socket.socket, kind: int, flags: int, attributes: bytes = b"") -> Iterator[bytes]:
    body = _IPV4_HEADER + attributes
    channel.send(netlink.HEADER.pack(netlink.HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body)
    while True:
        for received, payload in netlink.receive_messages(channel):
            if received in (_ERROR, _DONE):
                if (code := -struct.unpack_from("i", payload)[0]) > 0:
                    raise OSError(code, os.strerror(code), "conntrack")
                return
            yield payload[len(_IPV4_HEADER) :]


def _attributes(data: bytes) -> dict[int, bytes]:
    found, offset = {}, 0
    while offset < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        found[kind & ~_NESTED] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return found


def _flow(entry: dict[int, bytes]) -> Flow | None:
    if int.from_bytes(entry[_STATUS]) & (_SEEN_REPLY | _DST_NAT) == _SEEN_REPLY:
        return None
    protocol, _, destination = _tuple(entry[_TUPLE_ORIG])
    return None if protocol is None else Flow(protocol, destination, _tuple(entry[_TUPLE_REPLY])[1])


def _tuple(data: bytes) -> tuple[str | None, tuple[str, int], tuple[str, int]]:
    """Protocol (None unless TCP or UDP), source and destination."""
    parts = _attributes(data)
    addresses, ports = _attributes(parts[_TUPLE_IP]), _attributes(parts[_TUPLE_PROTO])
    source = socket.inet_ntoa(addresses[1]), int.from_bytes(ports.get(2, b""))
    destination = socket.inet_ntoa(addresses[2]), int.from_bytes(ports.get(3, b""))
    return _PROTOCOLS.get(ports[1]), source, destination
