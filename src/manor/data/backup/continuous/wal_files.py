"""Read `pg_control` and WAL segments of PostgreSQL 11 or later, on a little-endian machine.

A container can change these files at any moment, so no symlink is followed and nothing read is trusted.
The layouts are those of `pg_control.h` and `xlog_internal.h`.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import struct
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Final

from manor.data.backup.continuous.model import Stream
from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks

SEGMENT_NAME: Final = re.compile("[0-9A-F]{24}")
HISTORY_NAME: Final = re.compile(r"[0-9A-F]{8}\.history")
PAGE_HEADER: Final = struct.Struct("<2xH4xQ8x")  # flags, and the page's own position
SMALL_FILE_BYTES: Final = 1 << 20
LONG_PAGE_HEADER_BYTES: Final = 40  # of a segment's first page
_SEGMENT_HEADER: Final = struct.Struct("<24xQII")  # system id, and the sizes of a segment and a page
_CONTROL: Final = struct.Struct("<QI4xi12xQQI4x?")
_STANDBY_MODE: Final = re.compile(rb"(?im)^[ \t]*standby_mode[ \t=]*'?(on|t|y|1)")
_CONTROL_BYTES: Final = 8192
_OLDEST_CONTROL_VERSION: Final = 1100
_IN_PRODUCTION: Final = 6
# Versions add fields before `wal_level`, but not between it and this constant.
_FLOAT_FORMAT: Final = struct.pack("<d", 1234567.0)
_WAL_LEVEL_BEFORE_FLOAT_FORMAT: Final = 36


@dataclass(frozen=True, slots=True)
class Control:
    system_id: int
    version: int
    state: int
    checkpoint: int
    redo: int
    timeline: int
    has_full_page_writes: bool
    content: bytes

    @property
    def is_in_production(self) -> bool:
        """Whether the server takes writes, or did until it crashed."""
        return self.state == _IN_PRODUCTION

    @property
    def is_supported(self) -> bool:
        return self.version >= _OLDEST_CONTROL_VERSION

    @property
    def logs_all_changes(self) -> bool:
        """Whether `wal_level` is above `minimal`."""
        offset = self.content.find(_FLOAT_FORMAT) - _WAL_LEVEL_BEFORE_FLOAT_FORMAT
        return offset > 0 and self.content[offset] > 0


@contextlib.contextmanager
def opened(top: Path, path: str) -> Iterator[int]:
    """Yield the descriptor of a regular file. Raises OSError."""
    with closing_fd(open_beneath_no_symlinks(top, path, os.O_RDONLY | os.O_NONBLOCK)) as descriptor:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise FileNotFoundError(f"{path} is no regular file")
        yield descriptor


def opened_directory(top: Path, path: str | PurePath) -> contextlib.AbstractContextManager[int]:
    """Return a context with the descriptor of a directory. Raises OSError."""
    return closing_fd(open_beneath_no_symlinks(top, str(path), os.O_DIRECTORY))


def list_names(top: Path, directory: str) -> list[str]:
    """Return the sorted names in a directory. Raises OSError."""
    with opened_directory(top, directory) as descriptor:
        return sorted(os.listdir(descriptor))


def read_small_file(top: Path, path: str) -> bytes:
    """Return up to SMALL_FILE_BYTES of a regular file. Raises OSError."""
    with opened(top, path) as file:
        return os.pread(file, SMALL_FILE_BYTES, 0)


def read_control(volume: Path, directory: str) -> Control:
    """Read a data directory's `pg_control`. Raises OSError."""
    with opened(volume, f"{directory}/global/pg_control") as file:
        content = os.pread(file, _CONTROL_BYTES, 0)
        # The server may be writing it.
        while (again := os.pread(file, _CONTROL_BYTES, 0)) != content:
            content = again
    fields = _CONTROL.unpack_from(content.ljust(_CONTROL.size, b"\0"))
    system_id, version, state, checkpoint, redo, timeline, has_full_page_writes = fields
    return Control(system_id, version, state, checkpoint, redo, timeline, has_full_page_writes, content)


def is_standby(volume: Path, directory: str) -> bool:
    """Return whether a data directory is set up to follow another server. Raises OSError."""
    names = list_names(volume, directory)
    if "recovery.conf" in names:  # of PostgreSQL 11, which also has one for a recovery that ends
        return _STANDBY_MODE.search(read_small_file(volume, f"{directory}/recovery.conf")) is not None
    return "standby.signal" in names


def read_sizes(volume: Path, directory: str, control: Control) -> tuple[int, int] | None:
    """Return the bytes of a segment and of a page, or None if `pg_wal` has no segment of this database."""
    for name in filter(SEGMENT_NAME.fullmatch, list_names(volume, f"{directory}/pg_wal")):
        with contextlib.suppress(OSError, struct.error), opened(volume, f"{directory}/pg_wal/{name}") as file:
            system_id, segment_bytes, page_bytes = _SEGMENT_HEADER.unpack(os.pread(file, _SEGMENT_HEADER.size, 0))
            is_plausible = 1 << 20 <= segment_bytes <= 1 << 30 and 1 << 10 <= page_bytes <= 1 << 16
            if system_id == control.system_id and is_plausible:
                return segment_bytes, page_bytes
    return None


def read_histories(volume: Path, directory: str) -> dict[str, bytes]:
    """Return the files that say where each timeline has begun, by name. Raises OSError."""
    names = filter(HISTORY_NAME.fullmatch, list_names(volume, f"{directory}/pg_wal"))
    return {name: read_small_file(volume, f"{directory}/pg_wal/{name}") for name in names}


def written_timeline(volume: Path, directory: str) -> int:
    """Return the highest timeline that has a segment. `pg_control` learns of a promotion at the next checkpoint."""
    names = filter(SEGMENT_NAME.fullmatch, list_names(volume, f"{directory}/pg_wal"))
    return max((int(name[:8], 16) for name in names), default=0)


def written_bytes(file: int, stream: Stream, start: int) -> int:
    """Return how much of the segment that begins at `start` is written, without the zeros at its end.

    Pages are written in order, and each names its position. So neither padding nor a recycled file's old pages count.
    """

    def is_unwritten(page: int) -> bool:
        offset = page * stream.page_bytes
        header = os.pread(file, PAGE_HEADER.size, offset)
        return len(header) < PAGE_HEADER.size or PAGE_HEADER.unpack(header)[1] != start + offset

    pages = bisect_left(range(stream.segment_bytes // stream.page_bytes), True, key=is_unwritten)
    if not pages:
        return 0
    last_offset = (pages - 1) * stream.page_bytes
    return last_offset + len(os.pread(file, stream.page_bytes, last_offset).rstrip(b"\0"))


def has_segment(volume: Path, stream: Stream, position: int) -> bool:
    return _written_in_server(volume, stream, stream.segment_start(position)) > 0


def server_end(volume: Path, stream: Stream, position: int) -> int:
    """Return how far the server has written its WAL, looking from a position that it has reached. Raises OSError."""
    end = read_control(volume, stream.directory).checkpoint
    start = stream.segment_start(max(position, end))
    while written := _written_in_server(volume, stream, start):
        end = max(end, start + written)
        start += stream.segment_bytes
    return end


def _written_in_server(volume: Path, stream: Stream, start: int) -> int:
    try:
        with opened(volume, f"{stream.directory}/pg_wal/{stream.segment_name(start)}") as file:
            return written_bytes(file, stream, start)
    except FileNotFoundError:
        return 0
