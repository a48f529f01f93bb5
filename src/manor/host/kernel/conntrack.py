"""List and delete IPv4 connection tracking entries that were translated (DNAT) or are still unanswered.

Constants are from linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from manor.host.kernel import netlink
from manor.host.kernel.netlink_messages import ACK, DUMP, NESTED, decode_attributes, encode_attributes, request

TIMEOUT_S: Final = 10.0

_GET, _DELETE = 0x0101, 0x0102
_TUPLE_ORIG, _TUPLE_REPLY, _STATUS = 1, 2, 3
_TUPLE_IP, _TUPLE_PROTO = 1, 2
_SEEN_REPLY, _DST_NAT = 1 << 1, 1 << 5
_PROTOCOLS: Final = {b"\x06": "tcp", b"\x11": "udp"}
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
        entries = map(decode_attributes, _request(channel, _GET, DUMP))
        stale = [entry[_TUPLE_ORIG] for entry in entries if (flow := _flow(entry)) and is_stale(flow)]
        for original in stale:
            key = encode_attributes({_TUPLE_ORIG | NESTED: original})
            with contextlib.suppress(FileNotFoundError):  # it expired meanwhile
                list(_request(channel, _DELETE, ACK, key))
    return len(stale)


def _request(channel: socket.socket, kind: int, flags: int, attributes: bytes = b"") -> Iterator[bytes]:
    replies = request(channel, kind, flags, _IPV4_HEADER + attributes, "conntrack")
    return (reply[len(_IPV4_HEADER) :] for reply in replies)


def _flow(entry: dict[int, bytes]) -> Flow | None:
    if int.from_bytes(entry[_STATUS]) & (_SEEN_REPLY | _DST_NAT) == _SEEN_REPLY:
        return None
    protocol, _, destination = _tuple(entry[_TUPLE_ORIG])
    return None if protocol is None else Flow(protocol, destination, _tuple(entry[_TUPLE_REPLY])[1])


def _tuple(data: bytes) -> tuple[str | None, tuple[str, int], tuple[str, int]]:
    """Protocol (None unless TCP or UDP), source and destination."""
    parts = decode_attributes(data)
    addresses, ports = decode_attributes(parts[_TUPLE_IP]), decode_attributes(parts[_TUPLE_PROTO])
    source = socket.inet_ntoa(addresses[1]), int.from_bytes(ports.get(2, b""))
    destination = socket.inet_ntoa(addresses[2]), int.from_bytes(ports.get(3, b""))
    return _PROTOCOLS.get(ports[1]), source, destination
