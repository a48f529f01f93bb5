"""List TCP connections with the times of their last data, and reset them. See sock_diag(7).

Layouts are from linux/inet_diag.h and linux/tcp.h.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.host.kernel.netlink_messages import ACK, DUMP, decode_attributes, request

TIMEOUT_S: Final = 10.0

_NETLINK_SOCK_DIAG: Final = 4
_LIST, _DESTROY = 20, 21
_INFO: Final = 2  # INET_DIAG_INFO
_ESTABLISHED, _FIN_WAIT2, _TIME_WAIT, _CLOSE, _LISTEN = 1, 5, 6, 7, 10
_STATES: Final = 0xFFF & ~(1 << _FIN_WAIT2 | 1 << _TIME_WAIT | 1 << _CLOSE)
_REQUEST: Final = struct.Struct("BBBxI48s")  # family, protocol, extensions, states, socket id
_MESSAGE: Final = struct.Struct("BB2x48s4xII4xI")  # family, state, socket id, receive queue, send queue, inode
_TIMES: Final = struct.Struct("44xI4xII")  # of struct tcp_info: ms since data was sent, data arrived, an ACK arrived
_BYTES: Final = struct.Struct("128xQ8xI52xQ")  # of the same: bytes received, not yet sent, and sent


class TcpSocket(NamedTuple):
    """An open socket. Ages are in seconds, and as coarse as the kernel's tick."""

    family: int
    id: bytes
    port: int
    is_listening: bool = False
    is_loopback: bool = False
    is_busy: bool = False  # it is opening or closing, or has data that is unread or unsent
    bytes_received: int = 0
    bytes_sent: int = 0
    sent_age_s: float = 0.0
    received_age_s: float = 0.0
    ack_age_s: float = 0.0
    inode: int = 0
    bytes_unsent: int = 0
    is_half_closed: bool = False  # it has delivered its last data, but may still receive

    @property
    def peer(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
        return _address(self.family, self.id[20:36])

    @property
    def peer_port(self) -> int:
        return int.from_bytes(self.id[2:4])


def open_channel() -> socket.socket:
    """Return a channel to the sockets of this thread's network namespace."""
    channel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    channel.settimeout(TIMEOUT_S)
    return channel


def list_sockets(channel: socket.socket, *, with_half_closed: bool = False) -> Iterator[TcpSocket]:
    """Yield the sockets of IPv4 and IPv6. A half-closed one counts only while a process holds it. Raises OSError."""
    states = _STATES | 1 << _FIN_WAIT2 if with_half_closed else _STATES
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _INFO - 1, states, b"")
        sockets = map(_decode, request(channel, _LIST, DUMP, body, "sock_diag"))
        yield from (found for found in sockets if found.inode or not found.is_half_closed)


def reset_if_unchanged(channel: socket.socket, connection: TcpSocket) -> None:
    """Abort both ends, unless data has passed since it was listed.

    Raises OSError, also on a kernel without CONFIG_INET_DIAG_DESTROY.
    """
    (current,) = map(_decode, request(channel, _LIST, ACK, _request_for(connection), "sock_diag"))
    if (current.bytes_received, current.bytes_sent) == (connection.bytes_received, connection.bytes_sent):
        reset(channel, connection)


def reset(channel: socket.socket, connection: TcpSocket) -> None:
    """Abort both ends. Raises OSError, also on a kernel without CONFIG_INET_DIAG_DESTROY."""
    list(request(channel, _DESTROY, ACK, _request_for(connection), "sock_diag"))


def _request_for(connection: TcpSocket) -> bytes:
    return _REQUEST.pack(connection.family, socket.IPPROTO_TCP, 1 << _INFO - 1, _STATES, connection.id)


def _decode(message: bytes) -> TcpSocket:
    family, state, socket_id, unread, _, inode = _MESSAGE.unpack_from(message)
    info = decode_attributes(message[_MESSAGE.size :]).get(_INFO, b"").ljust(_BYTES.size, b"\0")
    sent_ms, received_ms, ack_ms = _TIMES.unpack_from(info)
    received, unsent, sent = _BYTES.unpack_from(info)
    return TcpSocket(
        family=family,
        id=socket_id,
        port=int.from_bytes(socket_id[:2]),
        is_listening=state == _LISTEN,
        is_loopback=_address(family, socket_id[4:20]).is_loopback,
        is_busy=state not in (_ESTABLISHED, _FIN_WAIT2) or unread > 0 or unsent > 0,
        bytes_received=received,
        bytes_sent=sent,
        sent_age_s=sent_ms / 1000,
        received_age_s=received_ms / 1000,
        ack_age_s=ack_ms / 1000,
        inode=inode,
        bytes_unsent=unsent,
        is_half_closed=state == _FIN_WAIT2,
    )


def _address(family: int, field: bytes) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Decode an address of a socket id. That of an IPv4 client of a dual-stack socket is returned as IPv4."""
    if family == socket.AF_INET:
        return ipaddress.IPv4Address(field[:4])
    address = ipaddress.IPv6Address(field)
    return address.ipv4_mapped or address
