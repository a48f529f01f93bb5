"""Read the tables and rows of a SQLite file, as the scripts of `Rows` do for a server.

A container wrote the file, so this module runs as a confined program, with a directory's descriptor and a file name.
Without input it lists the tables; otherwise it prints the selections on its input. It opens the file for writing, to
replay its log, so use it only on a copy.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import zlib
from collections.abc import Iterator
from urllib.parse import quote

import msgspec

from manor.host.databases.capabilities import Selection, Table
from manor.host.databases.sqlite import confine

_LOCK_AWAITED_S = 60.0


def _list_tables(database: sqlite3.Connection) -> Iterator[Table]:
    """Yield the ordinary tables. A virtual one may need an extension, and keeps its own tables under its name."""
    query = r"select name, rootpage from sqlite_master where type = 'table' and name not like 'sqlite\_%' escape '\'"
    pages = dict(database.execute(query).fetchall())
    virtual = tuple(f"{name}_" for name, page in pages.items() if not page)
    for name, page in pages.items():
        if page and not (name.startswith(virtual) and _is_shadow_table(database, name)):
            columns = database.execute("select name, pk from pragma_table_info(?)", [name]).fetchall()
            key = tuple(column for column, position in columns if position)
            yield Table(database="", name=name, source=_quoted(name), columns=tuple(dict(columns)), key=key)


def _is_shadow_table(database: sqlite3.Connection, name: str) -> bool:
    return ("shadow",) in database.execute("select type from pragma_table_list(?)", [name])


def _read_rows(database: sqlite3.Connection, selection: Selection) -> Iterator[str]:
    count = len(selection.key)
    # With the table's name, a column that is missing is an error instead of a string.
    columns = [f"cast(t.{_quoted(column)} as blob)" for column in (*selection.key, *selection.values)]
    for *row, _ in database.execute(f"select {', '.join([*columns, '0'])} from {selection.table.source} as t"):
        keys = ("" if value is None else f"x{value.hex()}" for value in row[:count])
        checksums = ("" if value is None else str(zlib.crc32(value)) for value in row[count:])
        yield "\t".join([*keys, *checksums, "0\n"])
    yield "\n"


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def main(directory: int, name: str) -> None:
    request = sys.stdin.buffer.read()
    selections = msgspec.json.decode(request, type=list[Selection]) if request else None
    os.fchdir(directory)
    os.close(directory)
    if os.geteuid() == 0:
        owner = os.lstat(name)
        confine(owner.st_uid, owner.st_gid)
    try:
        database = sqlite3.connect(f"file:{quote(os.fsencode(name))}?mode=rw", timeout=_LOCK_AWAITED_S, uri=True)
        database.execute("begin")
        if selections is None:
            sys.stdout.buffer.write(msgspec.json.Encoder().encode_lines(list(_list_tables(database))))
        for selection in selections or ():
            sys.stdout.writelines(_read_rows(database, selection))
    except sqlite3.Error as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
