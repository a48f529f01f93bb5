"""File change notification through inotify(7)."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Final

from manor.host.kernel import syscalls

# sys/inotify.h
ACCESS: Final = 0x0000_0001
MODIFY: Final = 0x0000_0002
CREATE: Final = 0x0000_0100
ONESHOT: Final = 0x8000_0000
_IGNORED: Final = 0x0000_8000
_FLAGS: Final = os.O_CLOEXEC | os.O_NONBLOCK

_EVENT: Final = struct.Struct("iIII")
_BUFFER_BYTES: Final = 65_536


class Watches:
    """An inotify instance. `fd` becomes readable when a watched file changes."""

    def __init__(self) -> None:
        self.fd = syscalls.check(syscalls.libc.inotify_init1(_FLAGS))

    def add(self, path: Path, mask: int) -> int:
        """Raises OSError: ENOSPC when this user watches too many (fs.inotify.max_user_watches)."""
        return syscalls.check(syscalls.libc.inotify_add_watch(self.fd, os.fsencode(path), mask), path)

    def remove(self, number: int) -> None:
        """Remove a watch, if it still exists."""
        syscalls.libc.inotify_rm_watch(self.fd, number)

    def read(self) -> set[int]:
        """Return the watch descriptors that have fired, without blocking. -1 means that the queue overflowed."""
        return set(self.read_in_order())

    def read_in_order(self) -> list[int]:
        """Return them like `read`, in the order in which they first fired."""
        try:
            block = os.read(self.fd, _BUFFER_BYTES)
        except BlockingIOError:
            return []
        found = []
        at = 0
        while at < len(block):
            number, mask, _, length = _EVENT.unpack_from(block, at)
            at += _EVENT.size + length
            if not mask & _IGNORED:
                found.append(number)
        return list(dict.fromkeys(found))

    def close(self) -> None:
        os.close(self.fd)
