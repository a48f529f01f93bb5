"""Flush a whole filesystem to disk."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

from manor.host.kernel import syscalls


def sync_file_system(path: str | Path) -> None:
    """syncfs(2): everything written so far to the file system of the directory `path` is on the disk.

    For a tree of many files far cheaper than fsync of each, which waits for the journal once a file.
    """
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        syscalls.check(syscalls.libc.syncfs(fd), path)
    finally:
        os.close(fd)


def exchange(first: Path, second: Path) -> None:
    """Swap two directory entries atomically (renameat2(2) with RENAME_EXCHANGE). Raises OSError."""
    at_fdcwd, rename_exchange = -100, 2
    result = syscalls.libc.renameat2(at_fdcwd, os.fsencode(first), at_fdcwd, os.fsencode(second), rename_exchange)
    syscalls.check(result, second)


def discard_head(fd: int, length: int) -> None:
    """Free the disk space of a file's first bytes, which then read as zeros. Raises OSError."""
    punch_hole = 0x1 | 0x2  # linux/falloc.h: KEEP_SIZE, PUNCH_HOLE
    syscalls.check(syscalls.libc.fallocate(fd, punch_hole, ctypes.c_int64(0), ctypes.c_int64(length)))
