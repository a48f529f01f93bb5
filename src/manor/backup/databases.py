"""Find the databases in a volume and their processes, and say how to dump, load and check them."""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.kernel.files import closing_fd
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.databases.running import running_servers
from manor.lithos.formats.state import Record
from manor.shell import shell_script
from manor.volumes import engines
from manor.volumes.database_files import find_data_directories
from manor.volumes.dump_check import is_postgres_archive


@dataclass(frozen=True, slots=True)
class Server:
    """The tools of an engine in `volumes/engines.py`."""

    name: str
    marker: str  # a file that only its data directory has
    programs: tuple[str, ...]
    dump: str | None = None
    load: str | None = None  # reads a dump; its argument is `dump_form`
    ping: str | None = None  # needed if it listens before it takes connections
    check: str | None = None  # prints the name of the check, then what is corrupt


POSTGRES: Final = Server(
    engines.POSTGRES.name,
    os.path.basename(engines.POSTGRES.control_file),
    engines.POSTGRES.programs,
    dump=shell_script("postgres_dump"),
    load=shell_script("postgres_load"),
    ping=shell_script("postgres_ping"),
    check=shell_script("postgres_check"),
)
MYSQL: Final = Server(
    engines.MYSQL.name,
    engines.MYSQL.control_file,
    engines.MYSQL.programs,
    dump=shell_script("mysql_dump"),
    load=shell_script("mysql_load"),
    check=shell_script("mysql_check"),
)
MONGODB: Final = Server(
    engines.MONGODB.name, engines.MONGODB.control_file, engines.MONGODB.programs, check=shell_script("mongodb_check")
)
SERVERS: Final = {server.marker: server for server in (POSTGRES, MYSQL, MONGODB)}
_PID_FILE_BYTES_MAX: Final = 16384
_BY_ENGINE: Final = {server.name: server for server in SERVERS.values()}


def find_servers(volume: Path) -> dict[str, Server]:
    """Return the servers whose data is in a volume, by their data directory relative to it."""
    return {path: _BY_ENGINE[engine.name] for path, engine in find_data_directories(volume).items()}


def find_other_engine(volume: Path) -> engines.Engine | None:
    """Return an engine without such tools that has a directory in the volume."""
    for _, subdirectories, files, _ in os.fwalk(volume) if volume.exists() else ():
        engine = engines.directory_owner([*subdirectories, *files])
        if engine is not None and engine.name not in _BY_ENGINE:
            return engine
    return None


def processes(container: Record, server: Server) -> list[int]:
    return [running.pid for running in running_servers(container) if running.engine.name == server.name]


def is_starting(container: Record) -> bool:
    """Return whether a PostgreSQL in the container takes no connections yet. An image need not have `pg_isready`."""
    states = (_read_pid_file(pid).split()[-1:] for pid in processes(container, POSTGRES))
    return any(state in ([b"starting"], [b"standby"]) for state in states)


def is_single_user(pid: int) -> bool:
    """Return whether a PostgreSQL takes no connections at all, as in `initdb`. It then writes its PID with a minus."""
    return _read_pid_file(pid).startswith(b"-")


def _read_pid_file(pid: int) -> bytes:
    """Return the `postmaster.pid` of a running PostgreSQL, or nothing."""
    with (
        contextlib.suppress(OSError),
        closing_fd(open_beneath_no_symlinks(f"/proc/{pid}/cwd", "postmaster.pid", os.O_NONBLOCK)) as file,
    ):
        return os.read(file, _PID_FILE_BYTES_MAX)
    return b""


def dump_form(head: bytes) -> str:
    """Return what a dump is: a PostgreSQL `archive`, SQL that creates databases (`cluster`), or other `sql`."""
    if is_postgres_archive(head):
        return "archive"
    header = head.partition(b"\nCOPY ")[0]
    return "cluster" if re.search(rb"(?m)^(-- PostgreSQL database cluster dump|CREATE DATABASE )", header) else "sql"
