"""Walk the records of a stream's WAL, to prove that it is unbroken and to find where a moment lies in it.

The layouts are those of PostgreSQL's `xlogrecord.h`, `xact.h` and `xlog_internal.h`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from manor.data.backup.continuous.model import Stream
from manor.data.backup.continuous.wal_files import LONG_PAGE_HEADER_BYTES, PAGE_HEADER
from manor.data.backup.snapshots import is_future

# The fields are the length, the previous record's position, the info bits and the resource manager.
_RECORD_HEADER: Final = struct.Struct("<I4xQBB6x")
_ALIGNMENT: Final = 8
_CONTINUES_RECORD: Final = 0x1
_REPLACES_TORN_RECORD: Final = 0x8
_XLOG: Final = 0
_TRANSACTIONS: Final = 1
_SWITCH: Final = 0x40
_PARAMETER_CHANGE: Final = 0x60
# The second code is the commit of a prepared transaction.
_COMMITS: Final = (0x00, 0x30)
# The size of the header depends on the id that announces a record's main data.
_DATA_HEADER_BYTES: Final = {255: 2, 254: 5}
_OTHER_HEADER_BYTES: Final = {253: 3, 252: 5}
# PostgreSQL counts time from the year 2000.
_EPOCH_MS: Final = 946_684_800_000


class _Record(NamedTuple):
    start: int
    end: int
    commit_time: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    # The WAL from this position on is left out.
    position: int
    # The last record before the cut starts here.
    last_record: int
    # This is true if the cut is at a later commit, and false if the WAL has simply ended.
    is_at_moment: bool
    # This is the first position that was missing or unusable.
    unbroken_until: int


def find_cut(directory: Path, stream: Stream, *, redo: int, consistent: int, moment: int | None, latest: int) -> Cut:
    """Return where to end the replay, so that it has the commits up to `moment`, or else all.

    The cut follows the last such commit, because DROP DATABASE deletes files before its own.

    Args:
        consistent: the cut is not before this position.
        latest: a commit dated after this time had a wrong clock, so it ends nothing.
    """
    reader = _Reader(directory, stream, redo)
    last = kept = _Record(redo, redo, None)
    for last in reader.records():
        time = last.commit_time
        is_needed = kept.end < consistent
        if moment is not None and time is not None and time > moment and not (is_needed or is_future(time, latest)):
            return Cut(position=kept.end, last_record=kept.start, is_at_moment=True, unbroken_until=last.end)
        if time is not None or is_needed:
            kept = last
    if moment is None:
        kept = last
    return Cut(position=kept.end, last_record=kept.start, is_at_moment=False, unbroken_until=reader.position)


class _Reader:
    def __init__(self, directory: Path, stream: Stream, position: int) -> None:
        self.position = position
        self._directory = directory
        self._stream = stream
        self._segment = memoryview(b"")
        self._segment_start = -1

    def records(self) -> Iterator[_Record]:
        """Yield the records until one is missing, incomplete or useless for a replay."""
        previous = None
        while (found := self._next_record()) is not None:
            start, parts = found
            head = parts[0] if len(parts[0]) >= _RECORD_HEADER.size else memoryview(b"".join(parts[:2]))
            _, link, info, manager = _RECORD_HEADER.unpack_from(head)
            is_unlogged = (manager, info & 0xF0) == (_XLOG, _PARAMETER_CHANGE) and _is_minimal(b"".join(parts))
            if previous not in (None, link) or is_unlogged:
                self.position = start
                return
            previous = start
            is_commit = manager == _TRANSACTIONS and info & 0x70 in _COMMITS
            self.position += -self.position % _ALIGNMENT
            if (manager, info & 0xF0) == (_XLOG, _SWITCH):
                self.position += -self.position % self._stream.segment_bytes
            yield _Record(start, self.position, _commit_time(b"".join(parts)) if is_commit else None)

    def _next_record(self) -> tuple[int, list[memoryview]] | None:
        """Return the position of the next record and its parts, one for each page."""
        page_bytes = self._stream.page_bytes
        start = missing = 0
        parts: list[memoryview] = []
        while True:
            offset = self._load()
            if offset % page_bytes == 0:
                flags, address = PAGE_HEADER.unpack_from(self._segment, offset)
                if address != self.position:
                    return None
                # A crash has cut off the record that began on the previous page.
                if flags & _REPLACES_TORN_RECORD:
                    parts = []
                elif bool(flags & _CONTINUES_RECORD) != bool(parts):
                    return None
                header_bytes = PAGE_HEADER.size if offset else LONG_PAGE_HEADER_BYTES
                self.position += header_bytes
                offset += header_bytes
            if not parts:
                start = self.position
                missing = int.from_bytes(self._segment[offset : offset + 4], "little")
                if missing < _RECORD_HEADER.size:
                    return None
            length = min(missing, page_bytes - offset % page_bytes)
            parts.append(self._segment[offset : offset + length])
            self.position += length
            missing -= length
            if not missing:
                return start, parts

    def _load(self) -> int:
        """Load the segment of the present position, and return the offset in it. A missing one reads as zeros."""
        offset = self.position % self._stream.segment_bytes
        if self.position - offset != self._segment_start:
            self._segment_start = self.position - offset
            file = self._directory / self._stream.segment_name(self.position)
            content = file.read_bytes() if file.exists() else b""
            self._segment = memoryview(content.ljust(self._stream.segment_bytes, b"\0"))
        return offset


def _commit_time(record: bytes) -> int:
    offset = _RECORD_HEADER.size
    while offset < len(record) and record[offset] in _OTHER_HEADER_BYTES:
        offset += _OTHER_HEADER_BYTES[record[offset]]
    offset += _DATA_HEADER_BYTES.get(record[offset], 0) if offset < len(record) else 0
    microseconds = int.from_bytes(record[offset : offset + 8], "little", signed=True)
    # The time is rounded up, so that a restore to a moment includes no later commit.
    return -(-microseconds // 1000) + _EPOCH_MS


def _is_minimal(parameter_change: bytes) -> bool:
    """Return whether it sets `wal_level=minimal`, with which some changes are not logged."""
    return parameter_change[-8:-4] == bytes(4)
