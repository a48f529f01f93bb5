"""The lock on master.pid, which allows one master per runtime-dir and tells whether it is running.

Only root can open the file, because any reader could lock it. Other users find the PID in status.json.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from manor.lithos.errors import Fatal


class MasterLock:
    """The exclusive lock, held across reloads."""

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd

    @classmethod
    def take(cls, path: Path) -> MasterLock:
        """Take the lock and write this process's PID. Raises Fatal when another master holds it."""
        while True:
            fd = _inherited(path)
            if fd is None:
                fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.set_inheritable(fd, False)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if _is_shared(fd):
                    os.close(fd)  # `running_master` is probing the lock
                    continue
                pid = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
                os.close(fd)
                raise Fatal(f"another lithos_tree (pid {pid}) is running") from None
            if _is(fd, path):
                os.fchmod(fd, 0o600)
                os.ftruncate(fd, os.pwrite(fd, f"{os.getpid()}\n".encode(), 0))  # in place: the disk may be full
                return cls(path, fd)
            os.close(fd)  # an exiting master has just unlinked this file

    def let_inherit(self) -> None:
        os.set_inheritable(self._fd, True)

    def release(self) -> None:
        self._path.unlink(missing_ok=True)
        os.close(self._fd)


def _is_shared(fd: int) -> bool:
    """Return whether only shared locks are held, as taken by `running_master`."""
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def running_master(path: Path) -> int | None:
    """Return the pid of the master that holds the lock; None when there is none."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        text = os.pread(fd, 32, 0).decode(errors="replace").strip()
        return int(text) if text.isdecimal() else None
    finally:
        os.close(fd)
    return None


def _inherited(path: Path) -> int | None:
    """Find the locked descriptor inherited across a re-exec."""
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and _is(int(name), path):
            return int(name)
    return None


def _is(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except OSError:  # no such file, or the descriptor of a listing
        return False
