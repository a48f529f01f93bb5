"""Watch and keep the snapshots of a server that holds its data in memory.

It reads a snapshot once, so `SnapshotReads` watches from before its start. That needs no password.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from manor.host.databases.files import KEPT_SUFFIX
from manor.host.kernel import inotify
from manor.host.kernel.live_tree import opened_path


class SnapshotReads:
    """Tells which of some files were read since they were added. Methods raise OSError."""

    def __init__(self) -> None:
        self._watches = inotify.Watches()
        self._numbers: dict[tuple[int, int, str], int] = {}
        self._fired: set[int] = set()

    def add(self, top: int, name: str) -> None:
        with opened_path(top, name) as file:
            if file is not None:
                number = self._watches.add(Path(f"/proc/self/fd/{file}"), inotify.ACCESS | inotify.ONESHOT)
                self._numbers[self._key(top, name)] = number

    def was_read(self, top: int, name: str) -> bool:
        self._fired |= self._watches.read()
        return self._numbers.get(self._key(top, name)) in self._fired

    @staticmethod
    def _key(top: int, name: str) -> tuple[int, int, str]:
        status = os.fstat(top)
        return status.st_dev, status.st_ino, name

    def close(self) -> None:
        self._watches.close()


def keep_snapshot(top: int, name: str) -> None:
    """Give a snapshot a second name. A save is a rename, so that keeps its content. Raises OSError."""
    release_snapshot(top, name)
    os.link(name, _kept_name(name), src_dir_fd=top, dst_dir_fd=top, follow_symlinks=False)


def restore_snapshot(top: int, name: str) -> None:
    """Put the kept snapshot in the place of whatever has its name now. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        os.rename(_kept_name(name), name, src_dir_fd=top, dst_dir_fd=top)
    # If both names were one file, the rename has done nothing.
    release_snapshot(top, name)


def release_snapshot(top: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_kept_name(name), dir_fd=top)


def _kept_name(name: str) -> str:
    return f".{name}{KEPT_SUFFIX}"
