"""Check the SQLite file `database` in a directory: `python -m manor.backup.sqlite_check DIRECTORY`, as root.

A container wrote that file, so it is opened by an unprivileged process that sees only this directory.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from typing import Final

from manor.shell.statuses import UNAVAILABLE

_NOBODY: Final = 65534


def _check() -> int:
    database = sqlite3.connect("/database")
    for pragma in ("integrity_check", "quick_check"):  # the first needs the application's collations and functions
        try:
            [result] = database.execute(f"pragma {pragma}(1)").fetchone()
        except sqlite3.DatabaseError as error:
            is_corrupt = error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
            is_newer_schema = str(error).endswith(": syntax error")  # SQLite calls that corrupt too
            if not is_corrupt or is_newer_schema:
                continue
            result = str(error)
        print(result)
        return 0 if result == "ok" else 1
    return UNAVAILABLE


if __name__ == "__main__":
    os.chown(sys.argv[1], _NOBODY, _NOBODY)
    os.chroot(sys.argv[1])
    os.chdir("/")
    os.setgroups([])
    os.setgid(_NOBODY)
    os.setuid(_NOBODY)
    sys.exit(_check())
