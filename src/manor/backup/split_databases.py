"""Find the parts of a database that are outside the volume of its data directory, such as a log or a tablespace."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from manor.backup.databases import MONGODB, MYSQL, POSTGRES, Server
from manor.kernel.files import closing_fd
from manor.kernel.rooted_paths import open_beneath_no_symlinks, open_inside, read_inside
from manor.lithos.databases.running import running_servers as observe_servers
from manor.lithos.formats.state import Record

_INNODB_FILE: Final = re.compile(r"/(ibdata\d+|ib_logfile\d+|#ib_redo\d+|undo_?\d+|[^/]+\.ib[du])\Z")
LOGS: Final = {POSTGRES: ("pg_wal", "pg_xlog"), MYSQL: ("ib_logfile0", "#innodb_redo"), MONGODB: ("journal",)}


class LinkedLog(NamedTuple):
    """PostgreSQL's write-ahead log, where a symlink in the data directory leads to it. No setting names its place."""

    data_directory: str  # relative to the volume
    name: str  # of the link
    part: str  # as `outside_parts` names it
    target: os.stat_result


def outside_parts(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> list[str]:
    """Return the running servers' parts outside the volume, by their paths in the container."""
    found = set()
    for directory, server in servers.items():
        if (running := _find_process(volume / directory, server, containers)) is not None:
            root, pid = running
            found |= set(_outside(volume, root, _parts(root, pid, server)))
    return sorted(found)


def linked_logs(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> list[LinkedLog]:
    """Return the logs that running PostgreSQL servers reach through a symlink."""
    logs = []
    for directory, server in servers.items():
        running = _find_process(volume / directory, server, containers) if server is POSTGRES else None
        if running is None:
            continue
        root, pid = running
        top = os.readlink(f"/proc/{pid}/cwd")
        for name in LOGS[POSTGRES]:
            if (volume / directory / name).is_symlink():
                part = f"{top}/{name}"
                with closing_fd(open_inside(root, part, os.O_PATH | os.O_DIRECTORY)) as descriptor:
                    logs.append(LinkedLog(directory, name, part, os.fstat(descriptor)))
    return logs


def move_log_inside(log: LinkedLog, volume: Path, volumes: Path) -> bool:
    """Replace a stopped server's link with its log. Return False if that is not below the directory `volumes`."""
    found = (path for path, _, _, descriptor in os.fwalk(volumes) if os.path.samestat(os.fstat(descriptor), log.target))
    source = next(found, None)
    if source is None:
        return False
    with closing_fd(open_beneath_no_symlinks(volume, log.data_directory, os.O_PATH)) as data_directory:
        os.unlink(log.name, dir_fd=data_directory)
        os.rename(source, log.name, dst_dir_fd=data_directory)
    return True


def without_fragments(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> dict[str, Server]:
    """Leave out what no server runs on and none could: a part of a database, or a file that only has such a name."""
    return {
        directory: server
        for directory, server in servers.items()
        if _is_whole(volume, directory, server) or _find_process(volume / directory, server, containers)
    }


def running_servers(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> set[str]:
    """Return the data directories on which a server runs."""
    return {directory for directory, server in servers.items() if _find_process(volume / directory, server, containers)}


def _find_process(directory: Path, server: Server, containers: list[Record]) -> tuple[str, int] | None:
    """Return the container root and the PID of a directory's server."""
    for record in containers:
        for process in observe_servers(record):
            if process.engine.name == server.name and process.directory_below(directory) == ".":
                return f"/proc/{record.init_pid}/root", process.pid
    return None


def _parts(root: str, pid: int, server: Server) -> Iterator[str]:
    top = os.readlink(f"/proc/{pid}/cwd")
    if server is POSTGRES:
        yield from (f"{top}/{name}" for name in (*LOGS[server], "base"))
        yield from (f"{top}/pg_tblspc/{name}" for name in os.listdir(f"/proc/{pid}/cwd/pg_tblspc"))
        return
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            if _INNODB_FILE.search(path := os.readlink(link)) or re.search(r"\.wt\Z|/WiredTigerLog\.\d+\Z", path):
                yield path
    for link in Path(f"/proc/{pid}/cwd").glob("*/*.isl") if server is MYSQL else ():  # DATA DIRECTORY in MariaDB
        yield os.fsdecode(read_inside(root, f"{top}/{link.parent.name}/{link.name}", 4096)).strip()


def _outside(volume: Path, root: str, paths: Iterator[str]) -> Iterator[str]:
    """Follow each path in the container, and look for its directory among those of the volume."""
    own = {(status.st_dev, status.st_ino) for status in (os.fstat(one) for _, _, _, one in os.fwalk(volume))}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            try:
                descriptor = open_inside(root, path, os.O_PATH | os.O_DIRECTORY)
            except NotADirectoryError:
                descriptor = open_inside(root, path := os.path.dirname(path), os.O_PATH)
            with closing_fd(descriptor):
                if ((status := os.fstat(descriptor)).st_dev, status.st_ino) not in own:
                    yield path


def _is_whole(volume: Path, directory: str, server: Server) -> bool:
    def has_content(name: str) -> bool:
        try:
            with closing_fd(open_beneath_no_symlinks(volume, f"{directory}/{name}", os.O_PATH)) as descriptor:
                path = f"/proc/self/fd/{descriptor}"
                return os.path.isfile(path) or bool(os.listdir(path))
        except OSError:
            return False

    top = volume / directory
    has_links = any(top.glob("*/*.isl")) or any(space.is_symlink() for space in top.glob("pg_tblspc/*"))
    return any(map(has_content, LOGS[server])) and not has_links
