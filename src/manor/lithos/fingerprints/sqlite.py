"""Take the fingerprint of a SQLite database that containers may be using.

A container wrote the file, so a process of its own reads it: as the file's owner, without capabilities, and seeing only
that directory. It takes the locks of any reader, and leaves no file behind.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import posixpath
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec

from manor.lithos.fingerprints.schema import MIGRATION_TABLES, READ_WITHIN_S, Fingerprint, Unobservable, fingerprint_of

if TYPE_CHECKING:
    import sqlite3

_LOCK_AWAITED_S: Final = 2.0
_ATTEMPTS: Final = 5
_CAPABILITY_VERSION: Final = 0x2008_0522


def sqlite_fingerprint(directory: int, path: str) -> Fingerprint:
    """Return the fingerprint of a file in an open directory. `path` ends with its name. Raises Unobservable."""
    command = [sys.executable, "-Im", __name__, str(directory), posixpath.basename(path)]
    # The output decides, because the master may reap the process before its status is read.
    with contextlib.suppress(OSError, subprocess.TimeoutExpired, msgspec.DecodeError):
        output = subprocess.run(command, pass_fds=[directory], capture_output=True, timeout=READ_WITHIN_S).stdout
        return msgspec.json.decode(output, type=Fingerprint)
    raise Unobservable(f"the SQLite database {path!a} cannot be read")


def _describe(database: sqlite3.Connection) -> Iterator[str]:
    database.execute("begin")
    [user_version] = database.execute("pragma user_version").fetchone()
    ledger = [user_version] if user_version else []
    schema = database.execute(r"select type, name, sql from sqlite_master where name not like 'sqlite\_%' escape '\'")
    for kind, name, statement in schema.fetchall():
        yield ascii(statement)
        if kind == "table" and re.search(MIGRATION_TABLES, name.lower()):
            quoted = name.replace('"', '""')
            ledger += [(name, row) for row in database.execute(f'select * from "{quoted}"')]
    yield from map(ascii, ledger)
    if ledger:
        yield "has-ledger main"


def _is_closed_in_wal_mode(name: str) -> bool:
    with open(name, "rb") as file:
        return file.read(19)[18:] == b"\2" and not os.path.exists(f"{name}-wal")


def _confine(directory: int, name: str) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    os.fchdir(directory)
    os.close(directory)
    if os.geteuid() != 0:
        return
    owner = os.lstat(name)
    os.chroot(".")
    os.setgroups([])
    os.setgid(owner.st_gid)
    os.setuid(owner.st_uid)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    if libc.capset(header, (ctypes.c_uint32 * 6)()) != 0:
        raise OSError(ctypes.get_errno(), "capset")


def _main(directory: int, name: str) -> None:
    import sqlite3  # the master does without it

    _confine(directory, name)
    for _ in range(_ATTEMPTS):
        changed_ns = os.stat(name).st_ctime_ns
        # An ordinary reader would create the log. This one takes no lock, so the file must not change meanwhile.
        is_closed = _is_closed_in_wal_mode(name)
        uri = f"file:{quote(os.fsencode(name))}?mode=ro&{'immutable' if is_closed else 'readonly_shm'}=1"
        with (
            contextlib.suppress(sqlite3.Error),
            contextlib.closing(sqlite3.connect(uri, timeout=_LOCK_AWAITED_S, uri=True)) as database,
        ):
            description = "\n".join(_describe(database))
            if not is_closed or (_is_closed_in_wal_mode(name) and os.stat(name).st_ctime_ns == changed_ns):
                sys.stdout.buffer.write(msgspec.json.encode(fingerprint_of(description.encode())))
                return


if __name__ == "__main__":
    _main(int(sys.argv[1]), sys.argv[2])
