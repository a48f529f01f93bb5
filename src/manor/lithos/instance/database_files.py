"""Recognize the files of databases in a directory that containers may be using.

A database's files are valid only together: one that looks unchanged may have its newest rows in a journal beside it.
"""

from __future__ import annotations

import fcntl
import os
import posixpath
import struct
from typing import Final

from manor.host.databases.engines import directory_owner
from manor.host.databases.files import list_entries
from manor.host.databases.redis import SNAPSHOT_HEADER
from manor.host.databases.sqlite import SQLITE_HEADER
from manor.host.kernel.live_tree import opened_file

_HEADER_BYTES: Final = 32
_SIGNATURES: Final = (  # offset and bytes
    (0, SQLITE_HEADER),
    (0, b"H:2,"),  # H2
    (1, b"\x9a\x57\x13"),  # GDBM
    (8, b"DUCK"),
    (12, struct.pack("<I", 0x053162)),  # Berkeley DB, B-tree
    (12, struct.pack("<I", 0x061561)),  # Berkeley DB, hash
    (16, struct.pack("<I", 0xBEEFC0DE)),  # LMDB
    (16, struct.pack("<I", 0xED0CDAED)),  # bbolt
)
_EXTENSIONS: Final = (".db", ".db3", ".sqlite", ".sqlite3", ".duckdb", ".mdb", ".fdb", ".rdb", ".aof")
_COMPANIONS: Final = ("-wal", "-shm", "-journal", ".wal")
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock of fcntl(2)


class Databases:
    """The databases below a directory. Methods raise OSError."""

    def __init__(self, top: int) -> None:
        self._top = top
        self._has_marker: dict[str, bool] = {}

    def containing(self, path: str) -> str | None:
        """Return the directory or main file of the existing database that a path belongs to, or would if it existed."""
        names = path.split("/")
        for depth in range(len(names)):
            directory = "/".join(names[:depth]) or "."
            if self._is_database_directory(directory):
                return directory
        for suffix in _COMPANIONS:
            main_file = path.removesuffix(suffix)
            if main_file != path and main_file and self._is_main_file(main_file):
                return main_file
        return path if self._is_main_file(path) else None

    def _is_database_directory(self, path: str) -> bool:
        if path not in self._has_marker:
            self._has_marker[path] = directory_owner(list_entries(self._top, path, None)) is not None
        return self._has_marker[path]

    def _is_main_file(self, path: str) -> bool:
        header = self._read_header(path)
        if header is not None and looks_like_database(path, header):
            return True
        is_named_so = looks_like_database(path, b"")
        companions = (self._read_header(path + suffix) for suffix in _COMPANIONS)
        return any(start is not None and (is_named_so or not _is_text(start)) for start in companions)

    def _read_header(self, path: str) -> bytes | None:
        with opened_file(self._top, path) as fd:
            return None if fd is None else os.read(fd, _HEADER_BYTES)


def looks_like_database(path: str, header: bytes) -> bool:
    """Return whether a file's name or first bytes say so. An empty or encrypted database has no signature."""
    if path.lower().endswith(_EXTENSIONS) or SNAPSHOT_HEADER.match(header):
        return True
    return any(header.startswith(magic, at) for at, magic in _SIGNATURES)


def _is_text(start: bytes) -> bool:
    """Return whether a file starts like text, which tells a script called `rotate-journal` from a journal."""
    return bool(start) and b"\0" not in start


def marks_database_directory(path: str) -> bool:
    """Return whether this file shows that its whole directory is one database."""
    return directory_owner([posixpath.basename(path)]) is not None


def is_open_in_wal_mode(top: int, path: str) -> bool:
    """Return whether this is an open SQLite database in WAL mode. Each connection holds a lock on it."""
    with opened_file(top, path) as fd:
        if fd is None:
            return False
        header = os.read(fd, _HEADER_BYTES)
        if not header.startswith(SQLITE_HEADER) or header[18:19] != b"\2":  # the file format's write version
            return False
        conflict = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        return bool(_FLOCK.unpack(conflict)[0] != fcntl.F_UNLCK)
