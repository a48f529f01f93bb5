"""MariaDB and MySQL."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.databases.capabilities import Dump, Engine, Files, Load, Logins, Rows, Selection
from manor.host.databases.files import list_entries, open_files
from manor.host.kernel.rooted_paths import read_inside
from manor.host.shell import shell_script

MYSQL_OWN_SCHEMAS: Final = ("mysql", "performance_schema", "sys")
_INNODB_FILE: Final = r"/(ibdata\d+|ib_logfile\d+|#ib_redo\d+|undo_?\d+|[^/]+\.ib[du])\Z"
_LINKS: Final = "*/*.isl"  # of a table with a DATA DIRECTORY, in MariaDB
# Each table has a `.frm`, except in MySQL 8: there it has an `.ibd`, or else an `.sdi`.
_TABLE_SUFFIXES: Final = (".frm", ".ibd", ".sdi", ".MYD", ".MAD")


def _find_tables(top: int) -> Iterator[str]:
    """Yield the files of users' tables, general tablespaces, and links to schemas. A schema's directory has no dot."""
    for name, entry in list_entries(top).items():
        if (name.endswith(".ibd") and name != "mysql.ibd") or (entry.is_symlink() and "." not in name):
            yield name
        elif name not in MYSQL_OWN_SCHEMAS and not name.startswith(("#", ".")):
            yield from (f"{name}/{file}" for file in list_entries(top, name) if file.endswith(_TABLE_SUFFIXES))


def _find_parts(pid: int) -> Iterator[str]:
    yield from open_files(pid, _INNODB_FILE)
    top = os.readlink(f"/proc/{pid}/cwd")
    for link in Path(f"/proc/{pid}/cwd").glob(_LINKS):
        yield os.fsdecode(read_inside(f"/proc/{pid}/root", f"{top}/{link.parent.name}/{link.name}", 4096)).strip()


def _load(load: Load) -> None:
    load.feed()
    load.run(shell_script("mysql_after_load"))


def _select(selection: Selection) -> str:
    def as_text(column: str) -> str:
        return "concat(`" + column.replace("`", "``") + "`)"

    keys = (f"ifnull(hex({as_text(column)}), '')" for column in selection.key)
    checksums = (f"ifnull(crc32({as_text(column)}), '')" for column in selection.values)
    return f"select {', '.join([*keys, *checksums, '0'])} from {selection.table.source}; select '';\n"


MYSQL: Final = Engine(
    name="MariaDB or MySQL",
    markers=("ibdata1", "aria_log_control"),
    control_file="ibdata1",
    open_file="ibdata1|aria_log_control",
    enters_directory=True,
    programs=("mariadbd", "mysqld"),
    launchers=("mariadbd-safe", "mysqld_safe"),
    options=("--datadir",),
    default="/var/lib/mysql",
    files=Files(
        logs=("ib_logfile0", "#innodb_redo"),
        find_parts=_find_parts,
        links=_LINKS,
        mapped=("ib_logfile0",),
        find_tables=_find_tables,
    ),
    dump=Dump(
        programs=("mysqldump", "mariadb-dump"),
        script=shell_script("mysql_dump"),
        client=shell_script("mysql_load"),
        load=_load,
        error=r"ERROR \d+ \(\w+\) at line .*",
    ),
    logins=Logins(
        prefixes=("MARIADB_", "MYSQL_"),
        try_script=shell_script("mysql_try_logins"),
        set_script=shell_script("mysql_set_logins"),
        open_file=("my.cnf", b"[mysqld]\nskip-grant-tables\n"),
        home_variables=("MYSQL_HOME", "MARIADB_HOME"),
    ),
    rows=Rows(list_tables=shell_script("mysql_tables"), client=shell_script("mysql_query"), select=_select),
    ping=shell_script("mysql_ping"),
    check=shell_script("mysql_check"),
    schema=shell_script("mysql_schema"),
)
