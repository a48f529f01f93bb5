"""Resolve paths inside an untrusted directory, so that no symlink or `..` escapes it.

The kernel resolves them (openat2), because a check in user space would race with renames.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel import syscalls

# linux/openat2.h
_RESOLVE_NO_XDEV: Final = 0x01
_RESOLVE_NO_MAGICLINKS: Final = 0x02
_RESOLVE_NO_SYMLINKS: Final = 0x04
_RESOLVE_BENEATH: Final = 0x08
_RESOLVE_IN_ROOT: Final = 0x10

RETRIES_MAX: Final = 128  # EAGAIN: a rename elsewhere on the machine disturbed the lookup (openat2(2))
_BLOCK_BYTES: Final = 64 << 10  # `os.read` allocates all that it is asked for, however short the file

Root = int | str | Path  # a directory: its descriptor or its path


class _OpenHow(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_uint64) for name in ("flags", "mode", "resolve"))


def open_inside(root: Root, path: str | Path, flags: int = os.O_RDONLY, mode: int = 0) -> int:
    """Open as a process would that has `root` as its root: links are followed, `/` and `..` end at `root`.

    The descriptor is close-on-exec.
    """
    return _open(root, path, flags, mode, _RESOLVE_IN_ROOT | _RESOLVE_NO_MAGICLINKS)


def open_beneath_no_symlinks(
    root: Root, path: str | Path, flags: int = os.O_RDONLY, mode: int = 0, *, same_mount: bool = False
) -> int:
    """Open a relative path without any symbolic link in it (ELOOP), without leaving `root` or its mount (EXDEV)."""
    xdev = _RESOLVE_NO_XDEV if same_mount else 0
    return _open(root, path, flags, mode, _RESOLVE_BENEATH | _RESOLVE_NO_SYMLINKS | xdev)


def open_beneath(root: Root, path: str | Path, flags: int = os.O_RDONLY) -> int:
    """Open a relative path; links are followed, but whatever leads out of `root` is refused (EXDEV)."""
    return _open(root, path, flags, 0, _RESOLVE_BENEATH | _RESOLVE_NO_MAGICLINKS)


def resolve_beneath(root: str | Path, path: str | Path) -> str:
    """Return the absolute path, without links, of what `open_beneath` would open."""
    if sys.platform != "linux":
        return _resolve_unguarded(root, path)
    fd = open_beneath(root, path, os.O_PATH)
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _resolve_unguarded(root: str | Path, path: str | Path) -> str:
    """For clients without openat2, which read only their user's project: it races with renames."""
    top = os.path.realpath(root)
    place = os.path.realpath(os.path.join(top, os.fspath(path).lstrip("/")), strict=True)
    if os.path.commonpath([top, place]) != top:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV), os.fspath(path))
    return place


def read_inside(root: Root, path: str | Path, limit: int) -> bytes:
    """The content of a regular file of at most `limit` bytes; EFBIG when it is longer, EINVAL for anything else.

    A pipe or device put in the place of a file neither blocks the reader nor is read.
    """
    fd = open_inside(root, path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", os.fspath(path))
        content = bytearray()
        while block := os.read(fd, min(limit + 1 - len(content), _BLOCK_BYTES)):
            content += block
        if len(content) > limit:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), os.fspath(path))
        return bytes(content)
    finally:
        os.close(fd)


def stat_inside(root: Root, path: str | Path, *, follow: bool = True) -> os.stat_result:
    """Stat a path. `follow` applies to the last component; earlier symlinks are always followed."""
    fd = open_inside(root, path, os.O_PATH | (0 if follow else os.O_NOFOLLOW))
    try:
        return os.fstat(fd)
    finally:
        os.close(fd)


def make_directories_inside(root: Root, path: str | Path, mode: int = 0o755) -> int:
    """Make the directories of a path that are missing, all with `mode`; a descriptor (O_PATH) of the last one."""
    words = [word for word in os.fspath(path).split("/") if word and word != "."]
    for length in range(1, len(words) + 1):
        with open_parent_inside(root, "/".join(words[:length])) as (parent, name), contextlib.suppress(FileExistsError):
            os.mkdir(name, mode, dir_fd=parent)
            fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            try:
                os.chmod(f"/proc/self/fd/{fd}", mode)  # by descriptor, regardless of the umask
            finally:
                os.close(fd)
    return open_inside(root, "/".join(words) or "/", os.O_PATH | os.O_DIRECTORY)


@contextlib.contextmanager
def open_parent_inside(root: Root, path: str | Path) -> Iterator[tuple[int, str]]:
    """The directory a path's last part is in, and that part: for mkdir, rename, unlink and symlink with `dir_fd`."""
    words = [word for word in os.fspath(path).split("/") if word and word != "."]
    if not words or words[-1] == "..":
        raise OSError(errno.EINVAL, "the path has no last part", os.fspath(path))
    fd = open_inside(root, "/".join(words[:-1]) or "/", os.O_PATH | os.O_DIRECTORY)
    try:
        yield fd, words[-1]
    finally:
        os.close(fd)


def _open(root: Root, path: str | Path, flags: int, mode: int, resolve: int) -> int:
    if not isinstance(root, int):
        if sys.platform != "linux":
            return os.open(_resolve_unguarded(root, path), flags | os.O_CLOEXEC, mode)
        root_fd = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            return _open(root_fd, path, flags, mode, resolve)
        finally:
            os.close(root_fd)
    how = _OpenHow(flags=flags | os.O_CLOEXEC, mode=mode, resolve=resolve)
    arguments = (root, os.fsencode(path), ctypes.byref(how), ctypes.sizeof(how))
    for _ in range(RETRIES_MAX):
        try:
            return syscalls.syscall(syscalls.OPENAT2, *arguments, name=os.fspath(path))
        except OSError as error:
            if error.errno not in {errno.EAGAIN, errno.EINTR}:
                raise
    raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN), os.fspath(path))
