"""Find the databases in a volume's directory, and tell from their files whether they have tables."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.volumes.engines import FIRST_USER_OID, MYSQL, MYSQL_OWN_SCHEMAS, POSTGRES, SERVERS, Engine

SQLITE_HEADER: Final = b"SQLite format 3\0"
_SQLITE_PAGE_BYTES: Final = 4096
_SQLITE_PAGE_BYTES_MIN: Final = 512
_MYSQL_TABLE_SUFFIXES: Final = (".ibd", ".MYD", ".MAD")
_BY_CONTROL_FILE: Final = {os.path.basename(engine.control_file): engine for engine in SERVERS if engine.control_file}


def find_data_directories(volume: Path) -> dict[str, Engine]:
    """Return the engines whose control file is in a volume, by their data directory relative to it."""
    found = {}
    for directory, names in _walk(volume):
        for engine in (_BY_CONTROL_FILE[name] for name in _BY_CONTROL_FILE.keys() & names):
            top = os.path.dirname(directory) if engine is POSTGRES else directory  # global/pg_control
            if not engine.is_scratch(top):
                found[os.path.relpath(top, volume)] = engine
    return found


def find_sqlite_files(volume: Path) -> list[str]:
    paths = (os.path.relpath(f"{directory}/{name}", volume) for directory, names in _walk(volume) for name in names)
    return [path for path in paths if _is_sqlite(volume, path)]


def table_sizes(volume: Path, *, with_sqlite: bool = True) -> Iterator[int]:
    """Yield the size of each file that holds users' tables or indexes. A dropped table may leave an empty file."""
    for directory, engine in find_data_directories(volume).items():
        if engine is POSTGRES:
            files = (volume / directory).glob("base/*/*")
            yield from _sizes(file for file in files if file.name.isdecimal() and int(file.name) >= FIRST_USER_OID)
        elif engine is MYSQL:
            files = (file for file in (volume / directory).glob("*/*") if file.suffix in _MYSQL_TABLE_SUFFIXES)
            yield from _sizes(file for file in files if file.parent.name not in MYSQL_OWN_SCHEMAS)
    for path in find_sqlite_files(volume) if with_sqlite else ():
        size = sum(_sizes([volume / path, volume / f"{path}-wal"]))
        if size > _SQLITE_PAGE_BYTES:  # the first page has only the schema
            yield size


def _walk(volume: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield each directory with the names of its files."""
    for directory, _, names, _ in os.fwalk(volume) if volume.exists() else ():
        yield directory, names


def _is_sqlite(volume: Path, path: str) -> bool:
    try:
        status = (volume / path).lstat()
        if not stat.S_ISREG(status.st_mode) or status.st_size % _SQLITE_PAGE_BYTES_MIN:
            return False
        with open(open_beneath_no_symlinks(volume, path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
    except OSError:
        return False


def _sizes(files: Iterable[Path]) -> Iterator[int]:
    for file in files:
        with contextlib.suppress(FileNotFoundError):
            yield file.lstat().st_size
