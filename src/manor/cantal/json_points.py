"""Encode a series as Prometheus' JSON points, `[[time,"value"],...]`.

The text is laid out in records of equal length, and integers are written into them four digits per table lookup.
Shorter numbers are padded with NUL bytes, which are removed at the end. msgspec formats all other values.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import lru_cache
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from manor.cantal.exposition import format_float
from manor.cantal.promql.arrays import Floats, Times

GROUP: Final = 10_000
PLAIN_MIN: Final = 1e-4  # between these two, neither msgspec nor `format_float` uses an exponent
PLAIN_MAX: Final = 1e15
_PLAIN_MAX_BITS: Final = np.array(PLAIN_MAX).view(np.uint64).item()  # as bits, negative numbers and NaN are above it
_END: Final = b'"],'


def _digit_table(zero: bytes) -> NDArray[np.uint32]:
    """Return the text of 0 to 9999 without leading zeros, followed by the same with them."""
    text = (b"%4d" * GROUP + b"%04d" * GROUP) % (2 * tuple(range(GROUP)))
    return np.frombuffer((zero + text[4:]).replace(b" ", b"\0"), np.uint32)


_LOWEST_GROUP: Final = _digit_table(b"   0")
_HIGHER_GROUP: Final = _digit_table(b"    ")
_FRACTIONS: Final = np.array([(b".%03d" % ms).rstrip(b".0") for ms in range(1000)], "S4")


def encode_points(times: Times, values: Floats) -> bytes:
    """Encode at least one point. `times` ascend."""
    if times.item(0) < GROUP * 1000:  # too few digits for `_records`, or negative
        pairs = zip(encode_numbers(times / 1000), encode_numbers(values), strict=True)
        return b"[%b]" % b",".join(b'[%b,"%b"]' % pair for pair in pairs)
    bits = values.view(np.uint64)
    if values.item(0).is_integer() and bits.item(largest := np.argmax(bits)) < _PLAIN_MAX_BITS:
        integers = values.astype(np.int64)
        if integers.astype(np.float64).tobytes() == values.tobytes():
            return _integer_points(times, integers, len(str(integers.item(largest))))
    return _without_padding(_records(times.tobytes(), b"%b")) % tuple(encode_numbers(values))


def encode_numbers(values: Floats) -> list[bytes]:
    """Apply `format_float` to an array."""
    numbers: list[Any] = values.tolist()
    sizes = np.abs(values)
    is_plain = (sizes >= PLAIN_MIN) & (sizes < PLAIN_MAX) | (values.view(np.int64) == 0)
    for index in (~is_plain).nonzero()[0].tolist():
        numbers[index] = msgspec.Raw(format_float(numbers[index]))
    numbers.append(0)  # so that a comma follows every value
    return msgspec.json.encode(numbers)[1:].replace(b".0,", b",").split(b",")[:-1]


def _integer_points(times: Times, numbers: NDArray[np.int64], width: int) -> bytes:
    text = _records(times.tobytes(), bytes(width)).copy()
    table, count = _LOWEST_GROUP, len(numbers)
    size = (len(text) - 1) // count
    offset = 1 + size - len(_END) - width
    while width > 4:
        width -= 4
        higher = numbers // GROUP
        index = np.minimum(numbers, numbers - (higher - 1) * GROUP)  # the table's second half if digits precede
        np.ndarray(count, np.uint32, text, offset + width, size)[:] = table[index]
        table, numbers = _HIGHER_GROUP, higher
    leading = table[numbers].view(np.uint8)
    for digit in range(width):
        np.ndarray(count, np.uint8, text, offset + digit, size)[:] = leading[4 - width + digit :: 4]
    return _without_padding(text)


@lru_cache(8)  # the series of a result, and the panels of a dashboard, share their times
def _records(times: bytes, placeholder: bytes) -> bytearray:
    """Return the padded points, with `placeholder` for each value."""
    ms = np.frombuffer(times, np.int64)
    seconds, count = ms // 1000, len(ms)
    has_fractions = (seconds * 1000).tobytes() != times
    width = len(str(seconds.item(-1) // GROUP))
    tail = b'%b,"%b%b' % (bytes(8 if has_fractions else 4), placeholder, _END)
    text, size, start = bytearray(b"["), 1 + width + len(tail), 0
    while start < count:  # all but the last four digits stay the same for hours
        leading = seconds.item(start) // GROUP
        stop = bisect_left(seconds.data, (leading + 1) * GROUP, start)
        text += ((b"[%d" % leading).ljust(1 + width, b"\0") + tail) * (stop - start)
        seconds[start:stop] -= leading * GROUP
        start = stop
    text[-1:] = b"]"
    np.ndarray(count, np.uint32, text, 2 + width, size)[:] = _LOWEST_GROUP[GROUP:][seconds]
    if has_fractions:
        np.ndarray(count, "S4", text, 6 + width, size)[:] = _FRACTIONS[ms % 1000]
    return text


def _without_padding(text: bytearray) -> bytes:
    return bytes(text).replace(b"\0", b"")
