"""The database servers that are recognised by their files, and shell scripts that call their own programs.

The scripts run in the service's container. They log in with the variables of the official images.
"""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.backup.inside import Ended
from manor.backup.model import BackupFailed
from manor.kernel import cgroups
from manor.lithos.formats.state import Record

_SETTING: Final = """
setting() {  # the first of these variables that is set, or the content of its NAME_FILE
    for name; do
        eval "value=\\${$name:-} file=\\${${name}_FILE:-}"
        if [ -n "$value" ]; then printf %s "$value"; return; fi
        if [ -n "$file" ]; then cat "$file"; return; fi
    done
}
"""
_POSTGRES_LOGIN: Final = f"""{_SETTING}
user=$(setting POSTGRES_USER) password=$(setting POSTGRES_PASSWORD) database=$(setting POSTGRES_DB)
export PGUSER="${{user:-postgres}}" PGPASSWORD="$password" LC_ALL=C
database=${{database:-$PGUSER}}
"""
# The image's init scripts may have created tables, so the databases that the dump fills are made anew.
_POSTGRES_LOAD: Final = r"""
if [ "$1" = cluster ]; then database=postgres all=true; else all=false; fi
psql -Xq -v ON_ERROR_STOP=1 -v name="$database" -v all=$all -d template1 <<'SQL'
select format('drop database %I', datname) from pg_database where not datistemplate and (:all or datname = :'name')
\gexec
create database :"name";
SQL
export PGDATABASE="$database"
if [ "$1" = archive ]; then exec pg_restore --exit-on-error -d ''; fi
exec psql -Xq --echo-errors
"""
_MYSQL_LOGIN: Final = f"""{_SETTING}
client=$(command -v mariadb || echo mysql) user=root
MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
export MYSQL_PWD
"""
_MYSQL_DUMP: Final = """
exec "$(command -v mariadb-dump || echo mysqldump)" -uroot --all-databases --single-transaction --routines --events
"""
# MariaDB's image keeps a random password for its health check in the volume, and a dump brings back the old one.
_MYSQL_LOAD: Final = """
if ! "$client" -uroot -e 'select 1' </dev/null 2>&1; then
    user=$(setting MARIADB_USER MYSQL_USER) MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
fi
database=$(setting MARIADB_DATABASE MYSQL_DATABASE)
"$client" --user="${user:-root}" --binary-mode --max-allowed-packet=1G ${database:+"--database=$database"}
if [ "$user" = root ] && [ -r /var/lib/mysql/.my-healthcheck.cnf ]; then
    password=$(sed -n 's/^password=//p' /var/lib/mysql/.my-healthcheck.cnf)
    {
        echo 'flush privileges;'
        for host in localhost 127.0.0.1 ::1; do
            echo "create user if not exists healthcheck@'$host';"
            echo "alter user healthcheck@'$host' identified by '$password';"
        done
    } | "$client" -uroot
fi
"""
# psql goes on after an error. On a new server, these statements of a sound dump fail.
_EXPECTED_TO_FAIL: Final = re.compile(r"CREATE ROLE |DROP |ALTER TABLE .* DROP (CONSTRAINT|DEFAULT)")


@dataclass(frozen=True, slots=True)
class Server:
    name: str
    marker: str  # a file that only its data directory has
    programs: tuple[str, ...]
    dump: str | None = None
    load: str | None = None  # reads a dump; its argument is `dump_form`
    ping: str | None = None  # needed if it listens before it takes connections


POSTGRES: Final = Server(
    "PostgreSQL",
    "pg_control",
    ("postgres",),
    dump=f"{_POSTGRES_LOGIN} exec pg_dumpall --no-password",
    load=_POSTGRES_LOGIN + _POSTGRES_LOAD,
    ping="! command -v pg_isready || pg_isready || [ $? != 1 ]",
)
MYSQL: Final = Server(
    "MariaDB or MySQL", "ibdata1", ("mariadbd", "mysqld"), _MYSQL_LOGIN + _MYSQL_DUMP, _MYSQL_LOGIN + _MYSQL_LOAD
)
MONGODB: Final = Server("MongoDB", "WiredTiger", ("mongod",))
SERVERS: Final = {server.marker: server for server in (POSTGRES, MYSQL, MONGODB)}


def find_servers(volume: Path) -> dict[str, Server]:
    """The servers whose data is in a volume, by their data directory relative to it."""
    found = {}
    for directory, _, names, _ in os.fwalk(volume) if volume.exists() else ():
        for server in (SERVERS[name] for name in SERVERS.keys() & names):
            top = os.path.dirname(directory) if server is POSTGRES else directory  # global/pg_control
            found[os.path.relpath(top, volume)] = server
    return found


def processes(container: Record, server: Server) -> list[int]:
    found = []
    for pid in sorted(cgroups.processes(container.cgroup, recursive=True)) if container.cgroup else ():
        with contextlib.suppress(OSError):  # it has exited
            if Path(f"/proc/{pid}/comm").read_text(errors="replace").strip() in server.programs:
                found.append(pid)
    return found


def shell(script: str, *arguments: str) -> list[str]:
    return ["/bin/sh", "-ec", script, "sh", *arguments]


def dump_form(head: bytes) -> str:
    """By its first bytes: a PostgreSQL `archive`, SQL that creates databases (`cluster`), or other `sql`."""
    if head.startswith(b"PGDMP"):
        return "archive"
    header = head.partition(b"\nCOPY ")[0]
    return "cluster" if re.search(rb"(?m)^(-- PostgreSQL database cluster dump|CREATE DATABASE )", header) else "sql"


def require_loaded(server: Server, ended: Ended) -> None:
    """Raises BackupFailed unless the whole dump went in."""
    ended.require_success(f"the client of {server.name}")
    for failed in re.finditer(r"(?m)^(?:psql:\S* )?STATEMENT:  (.*)", ended.errors) if server is POSTGRES else ():
        if not _EXPECTED_TO_FAIL.match(failed[1]):
            cause = ended.errors[: failed.start()].rpartition("ERROR:")[2].strip().partition("\n")[0]
            raise BackupFailed("method", f"psql failed at `{failed[1][:80]}`: {cause[:200]}")
