"""Give the load of an SQLite dump empty databases.

The service has created its tables at its start, and perhaps rows. A dump would collide with those, or add to them.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from manor.backup.model import BackupFailed
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.volumes.database_files import find_sqlite_files

_SUFFIXES: Final = ("", "-wal", "-shm", "-journal")


def load_into_empty(volume: Path, aside: Path, load: Callable[[], None]) -> None:
    """Call `load` while the volume's databases are in the new directory `aside`. Raises BackupFailed, OSError.

    If it fails, it is tried on the service's databases: a partial dump needs their tables.
    """
    databases = {path: aside / str(number) for number, path in enumerate(find_sqlite_files(volume))}
    if not databases:
        load()
        return
    aside.mkdir()
    for path, kept in databases.items():
        _set_aside(volume, path, kept)
    try:
        load()
    except BackupFailed:
        for path, kept in databases.items():
            _put_back(volume, path, kept)
        load()
        return
    if filled := find_sqlite_files(volume):  # otherwise the service's tables would pass for the dump's content
        for path in databases.keys() - filled:
            _put_back(volume, path, databases[path])


def _set_aside(volume: Path, path: str, kept: Path) -> None:
    """Replace a database with an empty file of the same owner."""
    with _parent_of(volume, path) as (parent, name):
        status = os.lstat(name, dir_fd=parent)
        for suffix in _SUFFIXES:
            with contextlib.suppress(FileNotFoundError):
                os.rename(f"{name}{suffix}", f"{kept}{suffix}", src_dir_fd=parent)
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent), "wb") as file:
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(status.st_mode) & 0o777)


def _put_back(volume: Path, path: str, kept: Path) -> None:
    with _parent_of(volume, path) as (parent, name):
        for suffix in _SUFFIXES:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{name}{suffix}", dir_fd=parent)
            with contextlib.suppress(FileNotFoundError):
                os.rename(f"{kept}{suffix}", f"{name}{suffix}", dst_dir_fd=parent)


@contextlib.contextmanager
def _parent_of(volume: Path, path: str) -> Iterator[tuple[int, str]]:
    """Yield a file's directory and name. The service is running, so no link is followed."""
    directory, name = os.path.split(path)
    parent = open_beneath_no_symlinks(volume, directory or ".", os.O_PATH)
    try:
        yield parent, name
    finally:
        os.close(parent)
