"""Lossless sample compression, used in memory, on disk and between nodes.

Most values are integers or short decimals. Such a column is scaled to integers by a power of ten; other columns keep
their float bits. Values are then delta and zigzag encoded, split into byte planes and compressed with zstd. An absent
sample repeats its predecessor.

    4, 4 bytes         ticks, columns, little endian
    1 byte             which planes follow: bit 0 for the least significant
    4 bytes            number of ends (stale markers), then 4 bytes each: column x ticks + tick
    1 byte             1 if any sample is absent, then presence, one bit a sample
    columns bytes      the power of ten, 255 for plain bits
    8 x columns bytes  the samples of the first tick
    planes             each columns x (ticks - 1) bytes
"""

from __future__ import annotations

import struct
from typing import Final

import numpy as np
import zstandard

from manor.cantal.promql.arrays import STALE_BITS, Floats, Mask

LEVEL: Final = 3  # level 9 gains 3% for four times the time
POWERS: Final = (0, 2, 3, 6, 9)  # whole numbers; kernel ticks; milli-, micro- and nanoseconds
PLAIN: Final = 255
UNPACKED_BYTES_MAX: Final = 256 << 20

_HEAD = struct.Struct("<IIBI")


class CorruptData(ValueError):
    """The data is truncated, malformed or too large."""


def deflate(data: bytes) -> bytes:
    """Compress with zstd. The result is copied because the library's buffer keeps its worst-case size."""
    return bytes(memoryview(zstandard.ZstdCompressor(level=LEVEL).compress(data)))


def inflate(data: bytes, most: int = UNPACKED_BYTES_MAX) -> bytes:
    """Decompress. Raises CorruptData, without allocating, if the frame declares more than `most` bytes."""
    try:
        if zstandard.get_frame_parameters(data).content_size > most:  # an unknown size is reported as the maximum
            raise CorruptData(f"more than {most} bytes when unpacked")
        return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise CorruptData(f"not zstd: {error}") from error


def pack(values: Floats, present: Mask | None) -> bytes:
    """Compress a non-empty series x ticks matrix. `present` is None if no sample is absent."""
    columns, ticks = values.shape
    ended = values.view(np.uint64) == STALE_BITS
    known: Mask | None = (
        None if present is None and not ended.any() else (True if present is None else present) & ~ended
    )
    if known is not None:
        if present is not None:
            ended &= present
        place = np.maximum.accumulate(np.where(known, np.arange(ticks), 0), axis=1)
        values = np.where(np.maximum.accumulate(known, axis=1), np.take_along_axis(values, place, axis=1), 0.0)
    powers, numbers = _whole(values)
    difference = np.diff(numbers, axis=1)
    folded = (difference << 1) ^ (difference >> 63)
    planes = folded.astype("<i8").view(np.uint8).reshape(columns, ticks - 1, 8).transpose(2, 0, 1)
    kept = [plane for plane in range(8) if planes[plane].any()]
    ends = np.flatnonzero(ended).astype("<i4")
    parts = [
        _HEAD.pack(ticks, columns, sum(1 << plane for plane in kept), len(ends)),
        ends.tobytes(),
        b"\0" if known is None or present is None else b"\1" + np.packbits(present).tobytes(),
        powers.tobytes(),
        numbers[:, 0].astype("<i8").tobytes(),
        *(planes[plane].tobytes() for plane in kept),
    ]
    return deflate(b"".join(parts))


def _whole(
    values: Floats,
) -> tuple[np.ndarray[tuple[int], np.dtype[np.uint8]], np.ndarray[tuple[int, int], np.dtype[np.int64]]]:
    """Return each column's lossless power-of-ten scale, and the scaled integers."""
    bits = np.ascontiguousarray(values).view(np.int64)
    powers, numbers = np.full(len(values), PLAIN, np.uint8), bits.copy()
    left = np.arange(len(values))
    with np.errstate(all="ignore"):
        for power in POWERS:
            scaled = np.rint(values[left] * 10.0**power)
            whole = scaled.astype(np.int64)
            good = ((whole / 10.0**power).view(np.int64) == bits[left]) & (np.abs(scaled) < 2**53)
            good = good.all(axis=1)
            powers[left[good]], numbers[left[good]] = power, whole[good]
            left = left[~good]
            if not len(left):
                break
    return powers, numbers


def unpack(data: bytes, most: int = UNPACKED_BYTES_MAX) -> tuple[Floats, Mask | None]:
    """Reverse `pack`. Raises CorruptData, without allocating, if the values would exceed `most` bytes."""
    plain = inflate(data)
    try:
        ticks, columns, kept, ends_count = _HEAD.unpack_from(plain)
        if 8 * ticks * columns > most:
            raise CorruptData(f"more than {most} bytes of numbers")
        at = _HEAD.size
        ends = np.frombuffer(plain, "<i4", ends_count, at)
        if ends_count and not 0 <= ends.min() <= ends.max() < ticks * columns:
            raise CorruptData("an end where no sample is")
        at += 4 * ends_count
        partial = plain[at]
        at += 1
        present: Mask | None = None
        if partial:
            size = (ticks * columns + 7) // 8
            present = np.unpackbits(np.frombuffer(plain, np.uint8, size, at), count=ticks * columns).astype(bool)
            present = present.reshape(columns, ticks)
            at += size
        powers = np.frombuffer(plain, np.uint8, columns, at)
        at += columns
        numbers = np.zeros((columns, ticks), np.int64)
        numbers[:, 0] = np.frombuffer(plain, "<i8", columns, at)
        at += 8 * columns
        width = 2 if kept < 1 << 2 else 4 if kept < 1 << 4 else 8  # bytes; narrow integers are decoded faster
        folded = np.zeros((columns, ticks - 1), f"u{width}")
        for plane in range(8):
            if kept >> plane & 1:
                part = np.frombuffer(plain, np.uint8, columns * (ticks - 1), at).reshape(columns, ticks - 1)
                folded |= part.astype(folded.dtype) << 8 * plane
                at += part.size
    except (struct.error, ValueError, IndexError) as error:
        raise CorruptData(f"a block that is cut off or was changed: {error}") from error
    if at != len(plain):
        raise CorruptData(f"a block of {len(plain)} bytes where {at} are expected")
    numbers[:, 1:] = (folded >> 1).view(f"i{width}") ^ -(folded & 1).view(f"i{width}")
    np.cumsum(numbers, axis=1, out=numbers)
    values = numbers.view(np.float64)
    for power in POWERS:
        these = powers == power
        if these.all():
            values = numbers / 10.0**power
            break
        if these.any():
            values[these] = numbers[these] / 10.0**power
    if len(ends):
        values.reshape(-1).view(np.uint64)[ends] = STALE_BITS
    return values, present
