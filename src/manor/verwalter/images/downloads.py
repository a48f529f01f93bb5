"""Serve batches of objects to other nodes, a few nodes at a time. The rest wait, or find a new source."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

import msgspec

from manor.image_delivery.batches import BODY_BYTES_MAX, Range, count_bytes, read_batch
from manor.model.delivery_errors import BadUsage

LEASE_S: Final = 5.0  # a slot is free again this long after its last request

_OBJECT: Final = re.compile(r"[0-9a-f]{64}(\.x)?")
_DECODER: Final = msgspec.json.Decoder(list[Range])

# A node that is refused because of this limit tries another source.
TRANSFERS_MAX: Final = 2


class DownloadSlots:
    """Limits concurrent downloads, each of which is a series of requests. No I/O."""

    def __init__(self) -> None:
        self._expires: dict[str, float] = {}

    def acquire(self, download: str, now: float) -> bool:
        self._expires = {other: at for other, at in self._expires.items() if at > now}
        if download not in self._expires and len(self._expires) >= TRANSFERS_MAX:
            return False
        self._expires[download] = now + LEASE_S
        return True

    def release(self, download: str) -> None:
        self._expires.pop(download, None)


def read_objects(store: Path, request: bytes) -> bytes:
    """Return the batch for a JSON list of ranges. It has mtimes, so that all nodes serve the same `Last-Modified`."""
    try:
        ranges = _DECODER.decode(request)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadUsage(f"expected a list of [object, offset, length]: {error}") from error
    is_valid = all(_OBJECT.fullmatch(name) and 0 <= offset < 2**62 and length >= 0 for name, offset, length in ranges)
    if not is_valid or count_bytes(ranges) > BODY_BYTES_MAX:
        raise BadUsage(f"expected object names and ranges of at most {BODY_BYTES_MAX} bytes in all")
    prefix = f"{store}/"
    return read_batch(ranges, lambda name: os.open(prefix + name, os.O_RDONLY), with_times=True)
