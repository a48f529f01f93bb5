"""Learn which processes change the entries of directories, through fanotify(7). inotify does not name the process."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.host.kernel import syscalls

# linux/fanotify.h
_CLOEXEC: Final = 0x1
_NONBLOCK: Final = 0x2
_REPORT_DFID_NAME: Final = 0xC00
_MARK_ADD: Final = 0x1
_MODIFY: Final = 0x2
_CLOSE_WRITE: Final = 0x8  # the only sign of a write through mmap(2)
_MOVE: Final = 0xC0
_CREATE: Final = 0x100
_DELETE: Final = 0x200
_Q_OVERFLOW: Final = 0x4000
_EVENT_ON_CHILD: Final = 0x0800_0000
_ONDIR: Final = 0x4000_0000

_EVENT: Final = struct.Struct("=I4xQ4xi")  # fanotify_event_metadata: length, mask, pid
_FILE_ID: Final = struct.Struct("=12xI4x")  # fanotify_event_info_fid: the size of the handle, which the name follows
_BUFFER_BYTES: Final = 65_536


class Change(NamedTuple):
    name: str  # without its directory
    is_directory: bool
    pid: int  # without CAP_SYS_ADMIN, 0 for any other process


class ChangeQueue:
    """A fanotify group. The kernel queues its events until they are read. Methods raise OSError."""

    def __init__(self) -> None:
        self._fd = syscalls.check(syscalls.libc.fanotify_init(_CLOEXEC | _NONBLOCK | _REPORT_DFID_NAME, os.O_RDONLY))

    def watch(self, directory: int) -> None:
        """Report when an entry of an open directory is created, written, moved or deleted."""
        mask = _MODIFY | _CLOSE_WRITE | _MOVE | _CREATE | _DELETE | _EVENT_ON_CHILD | _ONDIR
        syscalls.check(syscalls.libc.fanotify_mark(self._fd, _MARK_ADD, ctypes.c_uint64(mask), directory, None))

    def read(self) -> Iterator[Change]:
        """Yield the queued changes without blocking. Fails with EOVERFLOW if the kernel has dropped any."""
        with contextlib.suppress(BlockingIOError):
            while block := os.read(self._fd, _BUFFER_BYTES):
                yield from _parse(block)

    def close(self) -> None:
        os.close(self._fd)


def _parse(block: bytes) -> Iterator[Change]:
    offset = 0
    while offset < len(block):
        length, mask, pid = _EVENT.unpack_from(block, offset)
        if mask & _Q_OVERFLOW:
            raise OSError(errno.EOVERFLOW, "the fanotify queue has overflowed")
        [handle_bytes] = _FILE_ID.unpack_from(block, offset + _EVENT.size)
        name_offset = offset + _EVENT.size + _FILE_ID.size + handle_bytes
        name = block[name_offset : block.index(0, name_offset)]
        yield Change(os.fsdecode(name), bool(mask & _ONDIR), pid)
        offset += length
