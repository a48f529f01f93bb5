"""Atomic file replacement, directory locks, and removal of untrusted directory trees."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

UNFINISHED: Final = ".tmp."  # name prefix of temporary files
DISK_FAILURES: Final = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
REMOVALS_MAX: Final = 10  # attempts to remove one tree


def write_whole(
    path: Path, content: bytes, *, mode: int = 0o644, durable: bool = False, owner: tuple[int, int] | None = None
) -> None:
    """Replace a file atomically, even with concurrent writers. On OSError the old file remains.

    With `durable`, also fsync the file and its directory.
    """
    directory, slash, name = str(path).rpartition("/")
    beside = f"{directory}{slash}{UNFINISHED}{name}.{os.urandom(4).hex()}"
    try:
        unnamed = _open_unnamed(path.parent) if durable else None  # a crash during the slow fsync leaves nothing
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        fd = os.open(beside, flags, 0o600) if unnamed is None else unnamed
        try:
            write_all(fd, content)
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, mode)  # whatever the umask is
            if durable:
                os.fsync(fd)
            if unnamed is not None:  # `src_dir_fd` only selects linkat(2), which can follow the link
                os.link(f"/proc/self/fd/{fd}", beside, src_dir_fd=fd)
        finally:
            os.close(fd)
        os.rename(beside, path)
    except BaseException:  # such as a full disk or a signal
        with contextlib.suppress(OSError):  # it may never have been made
            os.unlink(beside)
        raise
    if durable:
        sync_directory(path.parent)


def _open_unnamed(directory: Path) -> int | None:
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # not every filesystem supports it
            os.stat("/proc/self/fd")
            return os.open(directory, os.O_WRONLY | os.O_TMPFILE | os.O_CLOEXEC, 0o600)
    return None


@contextlib.contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)


def read_whole(path: str | Path) -> bytes:
    """Read a small file with less than half the system calls of `open`, each of which would release the GIL."""
    fd, content = os.open(path, os.O_RDONLY | os.O_CLOEXEC), bytearray()
    try:
        while block := os.read(fd, 65_536):
            content += block
        return bytes(content)
    finally:
        os.close(fd)


def write_all(fd: int, content: bytes) -> None:
    left = memoryview(content)
    while left:
        left = left[os.write(fd, left) :]


def append_whole(fd: int, content: bytes) -> None:
    """Append to a file with one writer. If only a part fits, take it back and raise OSError."""
    if (written := os.write(fd, content)) < len(content):
        os.ftruncate(fd, os.fstat(fd).st_size - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def is_output_closed() -> bool:
    """Return whether the reader of standard output has gone, as when an SSH session has ended."""
    poll = select.poll()
    poll.register(1, select.POLLERR)
    return bool(poll.poll(0))


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that changes to its entries survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def locked_directory(path: Path, operation: int = fcntl.LOCK_EX) -> Iterator[None]:
    """Hold a flock(2) on a directory. Anyone who can read the directory can take the lock too."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, operation)
        yield
    finally:
        os.close(fd)


@contextlib.contextmanager
def locked_transient_directory(path: Path) -> Iterator[Callable[[], bool]]:
    """Create and lock a private directory that the lock's holder may remove. Yields a test that it has not."""

    def is_present() -> bool:
        with contextlib.suppress(FileNotFoundError):
            return os.path.samestat(os.fstat(fd), path.stat())
        return False

    while True:
        with contextlib.suppress(FileExistsError):
            path.mkdir(mode=0o700)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            if is_present():
                yield is_present
                return
        finally:
            fcntl.flock(fd, fcntl.LOCK_UN)  # a child forked by another thread may share the descriptor
            os.close(fd)


def remove_tree(path: str | Path, *, dir_fd: int | None = None) -> None:
    """Delete a file, symlink or tree of any depth and permissions, if it exists. A mount inside is an error.

    Non-empty subdirectories are renamed to the top level instead of entered, so depth costs no stack, descriptors or
    path length.
    """
    for _ in range(REMOVALS_MAX - 1):
        with contextlib.suppress(FileNotFoundError):  # something else is removing it too
            return _remove_tree(path, dir_fd)
    return _remove_tree(path, dir_fd)


def _remove_tree(path: str | Path, dir_fd: int | None) -> None:
    try:
        _remove_one(os.fspath(path), dir_fd)
        return
    except FileNotFoundError:
        return
    except OSError as error:
        if not isinstance(error, _NotEmpty):
            raise
    top = _open_directory(os.fspath(path), dir_fd)
    try:
        waiting, moved, prefix = ["."], 0, f"{UNFINISHED}{os.urandom(4).hex()}."
        while waiting:
            name = waiting.pop()
            directory = _open_directory(name, top)
            try:
                for entry in os.listdir(directory):
                    try:
                        _remove_one(entry, directory)
                    except _NotEmpty:
                        moved += 1
                        if _moves_up(entry, directory, f"{prefix}{moved}", top):
                            waiting.append(f"{prefix}{moved}")
                        else:
                            remove_tree(entry, dir_fd=directory)
            finally:
                os.close(directory)
            if name != ".":
                os.rmdir(name, dir_fd=top)
    finally:
        os.close(top)
    os.rmdir(path, dir_fd=dir_fd)


class _NotEmpty(OSError):
    """A directory with something in it."""


def _remove_one(name: str, dir_fd: int | None) -> None:
    try:
        return os.unlink(name, dir_fd=dir_fd)
    except OSError:
        # Systems differ in the error for a directory.
        if not stat.S_ISDIR(os.stat(name, dir_fd=dir_fd, follow_symlinks=False).st_mode):
            raise
    try:
        os.rmdir(name, dir_fd=dir_fd)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            raise _NotEmpty(*error.args) from None
        raise


def _open_directory(name: str, dir_fd: int | None) -> int:
    flags = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        fd = os.open(name, os.O_RDONLY | flags, dir_fd=dir_fd)
        if os.fstat(fd).st_mode & stat.S_IRWXU == stat.S_IRWXU:
            return fd
        os.close(fd)
    except PermissionError:
        pass
    if sys.platform == "linux":  # the owner may have removed their own permissions
        held = os.open(name, os.O_PATH | flags, dir_fd=dir_fd)
        try:
            os.chmod(f"/proc/self/fd/{held}", stat.S_IRWXU)
        finally:
            os.close(held)
    else:
        os.chmod(name, stat.S_IRWXU, dir_fd=dir_fd, follow_symlinks=False)
    return os.open(name, os.O_RDONLY | flags, dir_fd=dir_fd)


def _moves_up(name: str, source: int, new_name: str, target: int) -> bool:
    """Move a directory to the top level. Returns False for one in a lower layer of an overlay."""
    os.close(_open_directory(name, source))  # renaming a directory needs write permission on it
    try:
        os.rename(name, new_name, src_dir_fd=source, dst_dir_fd=target)
    except OSError as error:
        if error.errno == errno.EXDEV:
            return False
        raise
    return True


def find_mode(path: Path) -> int:
    """Return a file's `st_mode`, or 0 if there is none. Raises OSError if that is unknown, as on a failing disk.

    From Python 3.14 on, `Path.exists` and its relatives take such a file for a missing one.
    """
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return 0
        raise


def exists(path: Path) -> bool:
    """Return whether a file exists. Raises OSError, as `find_mode` does."""
    return bool(find_mode(path))
