"""The framing that all netlink families share: requests, replies and attributes. See netlink(7)."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias

HEADER: Final = struct.Struct("IHHII")  # struct nlmsghdr: length, type, flags, sequence number, port
ACK, DUMP = 0x4, 0x300
REPLACE, EXCLUSIVE, CREATE = 0x100, 0x200, 0x400
NESTED: Final = 0x8000

_REQUEST: Final = 0x1
_ERROR, _DONE = 2, 3
_ATTRIBUTE: Final = struct.Struct("HH")  # struct nlattr: length, type
_DATAGRAM_BYTES_MAX: Final = 65_536

Attributes: TypeAlias = Mapping[int, "bytes | str | int | Attributes | None"]


def request(channel: socket.socket, kind: int, flags: int, body: bytes, subject: str) -> Iterator[bytes]:
    """Send a message with `ACK` or `DUMP`, and yield the replies. Raises OSError about `subject`."""
    channel.send(HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body)
    while True:
        for received, payload in receive_messages(channel):
            if received in (_ERROR, _DONE):
                if (code := -struct.unpack_from("i", payload)[0]) > 0:
                    raise OSError(code, os.strerror(code), subject)
                return
            yield payload


def receive_messages(channel: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Receive one datagram and yield the type and payload of each message in it."""
    data, offset = channel.recv(_DATAGRAM_BYTES_MAX), 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        yield kind, data[offset + HEADER.size : offset + length]
        offset += (length + 3) & ~3


def encode_attributes(attributes: Attributes) -> bytes:
    """An int takes 32 bits, a str ends with a zero byte, a mapping is nested, and None is left out."""
    encoded = b""
    for kind, value in attributes.items():
        if value is None:
            continue
        if isinstance(value, int):
            value = struct.pack("I", value)
        elif isinstance(value, str):
            value = value.encode() + b"\0"
        elif not isinstance(value, bytes):
            kind, value = kind | NESTED, encode_attributes(value)
        encoded += _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)
    return encoded


def decode_attributes(data: bytes) -> dict[int, bytes]:
    found, offset = {}, 0
    while offset < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        found[kind & ~NESTED] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return found
