"""Receive copies of the TCP segments that begin an HTTP stream, or a POST. See packet(7) and linux/filter.h.

The filter runs in the kernel and only narrows the traffic down, so the reader has to check what it gets. Any other
packet costs each tap about a dozen instructions, and is not copied.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

_SEGMENT_BYTES: Final = 4_096  # copied of each

_HEADERS_BYTES: Final = 128  # of IP and TCP, at most, and a method

_ETH_P_ALL: Final = 0x0003
_ETH_P_IP: Final = 0x0800
_PROTOCOL_AT: Final = -0x1000 & 0xFFFFFFFF  # SKF_AD_OFF + SKF_AD_PROTOCOL
_PACKET_TYPE_AT: Final = _PROTOCOL_AT + 4
_SO_ATTACH_FILTER: Final = 26
_TAPS: Final = 3
_SEARCHED_BYTES: Final = 650  # by each; before Linux 6.9, `net.core.optmem_max` allows no longer filter
_NEEDLE: Final = b"xt/event"  # of `text/event-stream`; its other parts are in most headers
_WORDS: Final = [_NEEDLE[start : start + 4] for start in range(len(_NEEDLE) - 3)]
_LOAD_WORD, _LOAD_BYTE, _LOAD_BYTE_AT_X, _LOAD_WORD_AT_X, _LOAD_IP_LENGTH_TO_X = 0x20, 0x30, 0x50, 0x40, 0xB1
_SHIFT_RIGHT, _AND, _ADD_X, _COPY_TO_X, _IF_EQUAL, _RETURN = 0x74, 0x54, 0x0C, 0x07, 0x15, 0x06


class Segment(NamedTuple):
    source: str
    source_port: int
    destination: str
    destination_port: int
    payload: bytes
    sequence: int = 0
    acknowledged: int = 0


def open_taps() -> list[socket.socket]:
    """Return non-blocking taps on the IPv4 packets that arrive on any link. Each searches a part of a segment."""
    taps = []
    with contextlib.ExitStack() as on_error:
        for start in range(0, _TAPS * _SEARCHED_BYTES, _SEARCHED_BYTES):
            taps.append(on_error.enter_context(_open_tap(_ETH_P_IP, _program(start))))
        on_error.pop_all()
    return taps


def open_post_tap() -> socket.socket:
    """Return a non-blocking tap on the requests to POST, PUT or PATCH that leave on any link, such as a container's."""
    return _open_tap(_ETH_P_ALL, _post_program())  # no other protocol shows outgoing packets


def read_segments(tap: socket.socket, count_max: int) -> Iterator[Segment]:
    """Yield the segments that have arrived."""
    for _ in range(count_max):
        try:
            packet = tap.recv(_SEGMENT_BYTES)
        except BlockingIOError:
            return
        tcp = packet[4 * (packet[0] & 15) :]
        if len(tcp) < 20 or packet[9] != socket.IPPROTO_TCP:  # it arrived before the filter was attached
            continue
        yield Segment(
            source=socket.inet_ntoa(packet[12:16]),
            source_port=int.from_bytes(tcp[:2]),
            destination=socket.inet_ntoa(packet[16:20]),
            destination_port=int.from_bytes(tcp[2:4]),
            payload=tcp[4 * (tcp[12] >> 4) :],
            sequence=int.from_bytes(tcp[4:8]),
            acknowledged=int.from_bytes(tcp[8:12]),
        )


def _open_tap(protocol: int, instructions: Iterable[bytes]) -> socket.socket:
    program = list(instructions)
    code = ctypes.create_string_buffer(b"".join(program))
    with contextlib.ExitStack() as on_error:
        tap = on_error.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(protocol)))
        tap.setblocking(False)
        tap.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))
        on_error.pop_all()
    return tap


def _post_program() -> Iterator[bytes]:
    drop = _instruction(_RETURN, 0)
    for field, value in ((_PACKET_TYPE_AT, socket.PACKET_OUTGOING), (_PROTOCOL_AT, _ETH_P_IP)):
        yield _instruction(_LOAD_WORD, field)
        yield _instruction(_IF_EQUAL, value, then_skip=1)
        yield drop
    yield from _load_first_word()
    yield from _if_one_of([b"POST", b"PUT ", b"PATC"], _instruction(_RETURN, _HEADERS_BYTES))
    yield drop


def _load_first_word() -> Iterator[bytes]:
    """Yield what points X at a TCP payload and loads its start. A load beyond the end of a packet drops that."""
    yield _instruction(_LOAD_BYTE, 9)
    yield _instruction(_IF_EQUAL, socket.IPPROTO_TCP, then_skip=1)
    yield _instruction(_RETURN, 0)
    yield _instruction(_LOAD_IP_LENGTH_TO_X, 0)
    yield _instruction(_LOAD_BYTE_AT_X, 12)
    yield _instruction(_SHIFT_RIGHT, 2)
    yield _instruction(_AND, 0x3C)
    yield _instruction(_ADD_X, 0)
    yield _instruction(_COPY_TO_X, 0)
    yield _instruction(_LOAD_WORD_AT_X, 0)


def _program(start: int) -> Iterator[bytes]:
    """Yield the filter for the heads of streams."""
    keep, drop = _instruction(_RETURN, _SEGMENT_BYTES), _instruction(_RETURN, 0)
    yield from _load_first_word()

    # A CGI server sends the status line ahead of the program's headers.
    yield from _unless_one_of([b"HTTP", b"Cont", b"cont", b"Cach"], drop)
    if start == 0:
        yield _instruction(_LOAD_WORD_AT_X, len("HTTP/1.1"))
        yield from _if_one_of([b" 101"], keep)

    # There are no loops. At this stride, one load falls inside the needle wherever that is.
    for offset in range(start, start + _SEARCHED_BYTES, len(_WORDS)):
        yield _instruction(_LOAD_WORD_AT_X, offset)
        yield from _if_one_of(_WORDS, keep)
    yield drop


def _if_one_of(words: list[bytes], action: bytes) -> Iterator[bytes]:
    for left, word in zip(reversed(range(len(words))), words, strict=True):
        yield _instruction(_IF_EQUAL, int.from_bytes(word), then_skip=left, else_skip=0 if left else 1)
    yield action


def _unless_one_of(words: list[bytes], action: bytes) -> Iterator[bytes]:
    for left, word in zip(reversed(range(len(words))), words, strict=True):
        yield _instruction(_IF_EQUAL, int.from_bytes(word), then_skip=left + 1)
    yield action


def _instruction(code: int, operand: int, *, then_skip: int = 0, else_skip: int = 0) -> bytes:
    return struct.pack("HBBI", code, then_skip, else_skip, operand)
