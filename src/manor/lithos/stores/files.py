"""Read the files of a data directory that containers may be changing. No symlink is followed."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from manor.kernel.files import closing_fd
from manor.kernel.live_tree import opened_file, opened_path

_ENTRIES_MAX: Final = 2_000  # read of one directory, which may hold millions of uploads


class Content(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A database in a directory. Redis may have several there, of which it loads one.

    Attributes:
        has_data: it is not known to be empty.
        fingerprint: changes when a server uses the files, and survives a move of their volume.
        snapshot, log: the name of a Redis file of that kind.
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


@contextlib.contextmanager
def opened_directory(base: str, path: str) -> Iterator[int | None]:
    """Yield an O_PATH descriptor of a directory below a trusted one, or None if there is none."""
    if not os.path.isdir(base):
        yield None
        return
    with closing_fd(os.open(base, os.O_PATH)) as top, opened_path(top, path) as found:
        yield found if found is not None and os.path.isdir(found) else None


def list_entries(top: int, path: str = ".") -> dict[str, os.DirEntry[str]]:
    """Return the first entries of a directory, by name. Only their names and types stay valid."""
    with opened_path(top, path) as found:
        if found is None or not os.path.isdir(found):
            return {}
        with os.scandir(f"/proc/self/fd/{found}") as entries:
            return {entry.name: entry for entry in itertools.islice(entries, _ENTRIES_MAX)}


def subdirectories(entries: Mapping[str, os.DirEntry[str]]) -> list[str]:
    return [name for name, entry in entries.items() if entry.is_dir(follow_symlinks=False)]


def read_start(top: int, path: str, size: int) -> bytes:
    """Return the first bytes of a regular file. Anything else has none."""
    with opened_file(top, path) as file:
        return b"" if file is None else os.read(file, size)


def read_statuses(top: int, paths: list[str]) -> dict[str, os.stat_result]:
    """Return the status of each of these paths that is a regular file."""
    statuses = {}
    for path in paths:
        with opened_path(top, path) as found:
            if found is not None and os.path.isfile(found):
                statuses[path] = os.fstat(found)
    return statuses


def fingerprint_of(statuses: Mapping[str, os.stat_result]) -> str:
    described = sorted((path, status.st_size, status.st_mtime_ns) for path, status in statuses.items())
    return hashlib.sha256(ascii(described).encode()).hexdigest()[:32]
