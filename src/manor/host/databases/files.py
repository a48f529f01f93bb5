"""Read the files of a database that containers may be changing. No symlink is followed."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.live_tree import opened_file, opened_path
from manor.host.kernel.rooted_paths import Root

KEPT_SUFFIX: Final = ".before-update"  # of the second name that a snapshot has during an update
ENTRIES_MAX: Final = 2_000  # read of one directory, which may hold millions of uploads
Entries = Mapping[str, os.DirEntry[str]]


class Content(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A database in a directory. A server that keeps its data in memory may have several there, and loads one.

    Attributes:
        has_data: it is not known to be empty.
        fingerprint: changes when a server uses the files, and survives a move of their volume.
        snapshot, log: the name of such a server's file of that kind.
        changed_ns: when that was last written.
        lineage: equal in all copies of one database, if its engine records that.
    """

    engine: str
    has_data: bool
    fingerprint: str
    snapshot: str = ""
    log: str = ""
    changed_ns: int = 0
    lineage: str = ""

    @property
    def file(self) -> str:
        return self.snapshot or self.log

    @property
    def entry(self) -> str:
        """The name in the data directory under which that file is."""
        return self.file.partition("/")[0]


@contextlib.contextmanager
def opened_directory(base: Root, path: str) -> Iterator[int | None]:
    """Yield an O_PATH descriptor of a directory below a trusted one, or None if there is none."""
    with opened_path(base, path) as found:
        yield found if found is not None and os.path.isdir(found) else None


def list_entries(top: Root, path: str = ".", limit: int | None = ENTRIES_MAX) -> dict[str, os.DirEntry[str]]:
    """Return the first entries of a directory, by name. Only their names and types stay valid."""
    with opened_directory(top, path) as found:
        if found is None:
            return {}
        with os.scandir(f"/proc/self/fd/{found}") as entries:
            first = {entry.name: entry for entry in itertools.islice(entries, limit)}
        subdirectories(first)  # if the filesystem lists no types, they can be read only while the descriptor is open
        return first


def subdirectories(entries: Mapping[str, os.DirEntry[str]]) -> list[str]:
    return [name for name, entry in entries.items() if entry.is_dir(follow_symlinks=False)]


def read_start(top: Root, path: str, size: int) -> bytes:
    """Return the first bytes of a regular file. Anything else has none."""
    with opened_file(top, path) as file:
        return b"" if file is None else os.read(file, size)


def read_statuses(top: Root, paths: list[str]) -> dict[str, os.stat_result]:
    """Return the status of each of these paths that is a regular file."""
    statuses = {}
    for path in paths:
        with opened_path(top, path) as found:
            if found is not None and os.path.isfile(found):
                statuses[path] = os.fstat(found)
    return statuses


def open_files(pid: int, pattern: str = "") -> Iterator[str]:
    """Yield what a process has open, if a regular expression is found in its path."""
    with contextlib.suppress(OSError):  # it has exited
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # closed meanwhile
                if re.search(pattern, path := os.readlink(link)):
                    yield path


def fingerprint_of(statuses: Mapping[str, os.stat_result]) -> str:
    described = sorted((path, status.st_size, status.st_mtime_ns) for path, status in statuses.items())
    return hashlib.sha256(ascii(described).encode()).hexdigest()[:32]
