"""List the plain files and the databases of a volume that is in use, and compare it with an earlier list."""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from manor.host.databases.capabilities import Engine
from manor.host.databases.engines import directory_owner, servers_in
from manor.host.databases.schema import Unobservable
from manor.host.databases.sqlite import SQLITE_HEADER
from manor.host.kernel.files import closing_fd
from manor.host.kernel.live_tree import opened_file, opened_path
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.instance.database_files import looks_like_database

SCAN_WITHIN_S: Final = 4.0
_QUIET_AFTER_NS: Final = 4 * 10**9
_FILES_MAX: Final = 200_000
_PAGE_BYTES_MIN: Final = 512
_HEADER_BYTES: Final = 32
_READ_WRITE: Final = 0o600  # the mode of such a descriptor's link in /proc
_SQLITE_COMPANIONS: Final = ("-wal", "-shm", "-journal")
# Every start rewrites these, and they hold no data.
_BOOKKEEPING: Final = (".log", ".pid", ".lock", ".pyc", "-shm")
# Entrypoints copy these out of the image, as Django's `collectstatic` does, and the old release will copy its own.
_ASSETS: Final = (
    "staticfiles.json",
    *(kind + packing for kind in (".css", ".js", ".mjs", ".map") for packing in ("", ".gz", ".br")),
)

Listing = dict[bytes, int]  # path -> a hash of the file's size and modification time


class VolumeScan(msgspec.Struct):
    """Paths are relative to the volume.

    Attributes:
        directories: those that are a database as a whole, with its engine. Their files are not listed.
        other_store: a file that belongs to a database of another kind.
        changed_ns: when the newest file changed in any way.
        recent: the files that have changed in the last few seconds.
    """

    files: Listing = {}
    sqlite: list[str] = []
    directories: dict[str, Engine] = {}
    other_store: str = ""
    changed_ns: int = 0
    recent: list[str] = []


def files_open_for_update(pids: Iterable[int]) -> set[tuple[int, int]]:
    """Return the device and inode of each file that these processes can both read and write, as a store does."""
    files = set()
    for pid in pids:
        with contextlib.suppress(OSError):  # it has exited
            for number in os.listdir(f"/proc/{pid}/fd"):
                link = f"/proc/{pid}/fd/{number}"
                with contextlib.suppress(OSError):  # closed meanwhile
                    if os.readlink(link).startswith("/") and os.lstat(link).st_mode & _READ_WRITE == _READ_WRITE:
                        status = os.stat(link)
                        files.add((status.st_dev, status.st_ino))
    return files


def scan_volume(
    top: int, name: str, in_use: Container[tuple[int, int]], deadline: float, watch: Callable[[int], None] | None
) -> VolumeScan:
    """List a volume. Raises Unobservable after the monotonic `deadline`, or OSError.

    Args:
        in_use: the `files_open_for_update`.
        watch: gets each directory of plain files, before they are examined.
    """
    scan = VolumeScan()
    held = []
    waiting = ["."]
    while waiting:
        path = waiting.pop()
        with (
            contextlib.suppress(FileNotFoundError),
            closing_fd(open_beneath_no_symlinks(top, path, os.O_RDONLY | os.O_DIRECTORY)) as directory,
        ):
            entries = os.listdir(directory)
            engine = directory_owner(entries)
            if engine is not None:
                scan.directories[path] = engine
                continue
            if watch is not None:
                watch(directory)
            if servers_in(entries):
                scan.other_store = path
            prefix = "" if path == "." else f"{path}/"
            for entry in entries:
                if time.monotonic() > deadline or len(scan.files) > _FILES_MAX:
                    raise Unobservable(f"the volume `{name}` has too many files to check")
                with contextlib.suppress(FileNotFoundError):
                    status = os.lstat(entry, dir_fd=directory)
                    if stat.S_ISDIR(status.st_mode):
                        waiting.append(prefix + entry)
                    elif stat.S_ISREG(status.st_mode) and not entry.endswith(_BOOKKEEPING):
                        _add_file(scan, top, prefix + entry, status)
                        if (status.st_dev, status.st_ino) in in_use:
                            held.append(prefix + entry)
    for database in scan.sqlite:
        for suffix in _SQLITE_COMPANIONS:
            scan.files.pop(os.fsencode(database + suffix), None)
    scan.other_store = next((path for path in held if os.fsencode(path) in scan.files), scan.other_store)
    return scan


def _add_file(scan: VolumeScan, top: int, path: str, status: os.stat_result) -> None:
    if not status.st_size:
        return
    scan.changed_ns = max(scan.changed_ns, status.st_ctime_ns)
    if time.time_ns() - status.st_ctime_ns < _QUIET_AFTER_NS:
        scan.recent.append(path)
    header = b""
    # Databases consist of pages, so few uploads have to be opened.
    if status.st_size % _PAGE_BYTES_MIN == 0 or looks_like_database(path, b""):
        with opened_file(top, path) as file:
            header = b"" if file is None else os.read(file, _HEADER_BYTES)
    if header.startswith(SQLITE_HEADER):
        scan.sqlite.append(path)
    elif looks_like_database(path, header):
        scan.other_store = path
    elif not path.endswith(_ASSETS):
        scan.files[os.fsencode(path)] = hash((status.st_size, status.st_mtime_ns))


def find_rewritten(top: int, before: Mapping[bytes, int], now: Mapping[bytes, int], since_ns: int) -> Iterator[str]:
    """Yield the listed files that were changed, moved or deleted at that time or later. Raises OSError."""
    changed = (os.fsdecode(path) for path, stamp in before.items() if now.get(path) != stamp)
    return (path for path in changed if _last_change_ns(top, path) >= since_ns)


def is_sqlite_written(top: int, path: str, since_ns: int) -> bool:
    """Return whether a database was written at that time or later. A reader creates an empty log. Raises OSError."""
    for suffix in ("", "-wal"):
        with opened_path(top, path + suffix) as file:
            if file is not None and (status := os.fstat(file)).st_size and status.st_mtime_ns >= since_ns:
                return True
    return False


def _last_change_ns(top: int, path: str) -> int:
    """Return when a file changed. For one that is gone, that is when the nearest directory above it did."""
    while path:
        with opened_path(top, path) as found:
            if found is not None:
                return os.fstat(found).st_ctime_ns
        path = posixpath.dirname(path)
    return os.fstat(top).st_ctime_ns
