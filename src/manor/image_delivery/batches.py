"""Batches: object contents in the body of one HTTP request or response, as a MessagePack list of pieces.

A batch holds many small objects, or part of a large one. The receiver writes one batch while the next is in transit.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

import msgspec

from manor.host.kernel.holes import read_range
from manor.model.delivery_errors import BadUsage

BATCH_BYTES_MIN: Final = 128 * 1024
BATCH_BYTES_MAX: Final = 2 * 1024 * 1024
BODY_BYTES_MAX: Final = 4 * BATCH_BYTES_MAX  # what a node accepts; leaves room for later senders
PIECES_MAX: Final = 500
BATCH_S: Final = 2.0  # on a slow link, batches shrink to take this long, well within the server's timeout
IN_FLIGHT: Final = 3

Range: TypeAlias = tuple[str, int, int]  # object name, offset, length


class Piece(msgspec.Struct, array_like=True, gc=False):
    name: str
    offset: int
    content: memoryview
    mtime_ns: int | None = None


_DECODER: Final = msgspec.msgpack.Decoder(list[Piece])


class BatchQueue:
    """Cuts the ranges still to be transferred into batches that suit the link's speed. No I/O."""

    def __init__(self, ranges: Iterable[Range]) -> None:
        self._ranges = deque(ranges)
        self._batch_bytes = BATCH_BYTES_MIN
        self.total_bytes, self._done_bytes = count_bytes(self._ranges), 0

    @property
    def percent(self) -> int:
        return 100 * self._done_bytes // max(self.total_bytes, 1)

    def take(self) -> list[Range]:
        """The next batch; empty at the end."""
        batch: list[Range] = []
        free = self._batch_bytes
        while self._ranges and len(batch) < PIECES_MAX and (not batch or self._ranges[0][2] <= free):
            name, offset, length = self._ranges.popleft()
            if length > free:
                self._ranges.appendleft((name, offset + free, length - free))
                length = free
            batch.append((name, offset, length))
            free -= length
        return batch

    def record(self, batch: Iterable[Range], seconds: float) -> None:
        """Count a batch as transferred in this time."""
        size = count_bytes(batch)
        self._done_bytes += size
        self._batch_bytes = min(max(int(size * BATCH_S / max(seconds, 1e-6)), BATCH_BYTES_MIN), BATCH_BYTES_MAX)

    def cancel(self) -> None:
        self._ranges.clear()


def count_bytes(ranges: Iterable[Range]) -> int:
    return sum(length for _name, _offset, length in ranges)


def read_batch(ranges: Iterable[Range], open_object: Callable[[str], int], *, with_times: bool = False) -> bytes:
    """Read and encode a batch. `open_object` returns a new descriptor. Raises OSError."""
    pieces = []
    for name, offset, length in ranges:
        descriptor = open_object(name)
        try:
            mtime_ns = os.fstat(descriptor).st_mtime_ns if with_times else None
            pieces.append((name, offset, read_range(descriptor, offset, length), mtime_ns))
        finally:
            os.close(descriptor)
    return msgspec.msgpack.encode(pieces)


def decode_batch(body: bytes) -> list[Piece]:
    """Decode an untrusted batch without copying its contents. Raises BadUsage."""
    try:
        return _DECODER.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadUsage(f"not a batch of objects: {error}") from error
