"""Released functions and types that named an engine, on top of the capabilities in `manor.databases`."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.backup import databases, inside, logins, split_databases
from manor.backup.loader import DumpLoad
from manor.backup.model import BackupFailed, Target
from manor.config.errors import ManorError
from manor.databases import engines, redis, sqlite, survey
from manor.databases.capabilities import Engine, Logins
from manor.databases.files import Content, Entries
from manor.databases.sources import find_miss
from manor.kernel import cgroups, tcp_sockets
from manor.lithos.databases.commands import Command, ReadScript
from manor.lithos.formats.state import Record
from manor.lithos.validation.results import Instance

# --- manor.backup.databases, and the functions that took its servers --------------------------------------------------


@dataclass(frozen=True, slots=True)
class Server:
    """The tools of an engine."""

    name: str
    marker: str
    programs: tuple[str, ...]
    dump: str | None = None
    load: str | None = None
    ping: str | None = None
    check: str | None = None


def _as_server(engine: Engine) -> Server:
    ping = engine.ping if engine.is_starting else ""
    scripts = (script or None for script in (engine.dump.script, engine.dump.client, ping, engine.check))
    return Server(engine.name, os.path.basename(engine.control_file), engine.programs, *scripts)


_BY_NAME: Final = {engine.name: _as_server(engine) for engine in engines.SERVERS if engine.files}
POSTGRES: Final = _BY_NAME["PostgreSQL"]
MYSQL: Final = _BY_NAME["MariaDB or MySQL"]
MONGODB: Final = _BY_NAME["MongoDB"]
SERVERS: Final = {server.marker: server for server in _BY_NAME.values()}
LOOPBACK_ADDRESSES: Final = ("0100007F", "00000000000000000000000001000000")
LOGS: Final = {_BY_NAME[engine.name]: engine.files.logs for engine in engines.SERVERS if engine.files}


def as_engine(server: Server | Engine) -> Engine:
    if isinstance(server, Engine):
        return server
    engine = next(iter(engines.servers_named(server.name)), Engine(name=server.name))
    dump = replace(engine.dump, script=server.dump or "", client=server.load or "")
    return replace(engine, dump=dump, ping=server.ping or "", check=server.check or "")


def as_engines(servers: Mapping[str, Server | Engine]) -> Mapping[str, Server | Engine]:
    is_current = all(isinstance(server, Engine) for server in servers.values())
    return servers if is_current else {path: as_engine(server) for path, server in servers.items()}


def as_logins(server: Server | Logins) -> Logins:
    found = server if isinstance(server, Logins) else as_engine(server).logins
    if found is None:
        raise KeyError(server)
    return found


def find_servers(volume: Path) -> dict[str, Server]:
    return {path: _BY_NAME[engine.name] for path, engine in survey.find_servers(volume).items()}


def _running(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> list[databases.VolumeServer]:
    wanted = {(server.name, directory) for directory, server in servers.items()}
    running = databases.servers_on(volume, containers) if servers else []
    return [server for server in running if (server.engine.name, server.directory) in wanted]


def running_servers(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> set[str]:
    return {server.directory for server in _running(volume, servers, containers)}


def outside_parts(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> list[str]:
    return split_databases.find_outside_parts(volume, _running(volume, servers, containers))


def linked_logs(
    volume: Path, servers: Mapping[str, Server], containers: list[Record]
) -> list[split_databases.LinkedLog]:
    return list(split_databases.find_linked_logs(volume, _running(volume, servers, containers)))


def without_fragments(volume: Path, servers: Mapping[str, Server], containers: list[Record]) -> dict[str, Server]:
    served = running_servers(volume, servers, containers)
    return {
        directory: server
        for directory, server in servers.items()
        if directory in served or split_databases.is_whole(volume, directory, as_engine(server))
    }


def listening_addresses(container: Record) -> list[str]:
    """Return a container's listening addresses, as /proc/net/tcp writes them. Raises isolated.Exited."""
    if not databases.listening_sockets(container):
        return []
    pid = str(container.init_pid)
    rows = (row for table in tcp_sockets.tcp_tables(pid) for row in tcp_sockets.read_sockets(pid, table))
    return [row.local for row in rows if row.state == tcp_sockets.LISTEN]


def has_logins(server: Server) -> bool:
    return as_engine(server).logins is not None


def mysql_variables(target: Target, service: Instance, directory: str) -> dict[str, str]:
    return logins.open_file_variables(target, service, directory, as_logins(MYSQL))


def without_authentication(volume: Path, directory: str, server: Server) -> AbstractContextManager[None]:
    return logins.without_passwords(volume, directory, as_logins(server))


@dataclass(frozen=True, slots=True)
class Loader:
    target: Target
    container: Record
    server: Server | None
    dump: Path
    log: Path

    def load(self, command: Sequence[str]) -> None:
        engine = None if self.server is None else as_engine(self.server)
        DumpLoad(self.target, self.container, engine, self.dump, self.log, command).perform()


# --- manor.backup.redis and manor.backup.redis_stores -----------------------------------------------------------------


def find_server(target: Target) -> int | None:
    server = databases.find_memory_server(target)
    return None if server is None else server.pid


def _read_command(target: Target, pid: int) -> tuple[list[str], dict[str, str]]:
    groups = cgroups.groups_of(pid).values()
    container = next((record for record in inside.containers_using(target) if record.cgroup in groups), None)
    return ([], {}) if container is None else databases.read_command(target, container)


def has_append_only_file(pid: int) -> bool:
    return redis.MEMORY.has_log(pid)


def save(target: Target, pid: int, *, only_changes: bool = False) -> None:
    try:
        redis.MEMORY.save(pid, partial(_read_command, target, pid), only_changes)
    except ManorError as error:
        raise BackupFailed("method", str(error)) from error


def read_setting(target: Target, pid: int, name: str) -> str:
    return redis.read_setting(pid, partial(_read_command, target, pid), name)


class Store(msgspec.Struct, frozen=True):
    directory: bytes
    is_append_only: bool
    name: bytes = b""

    @property
    def path(self) -> str:
        return os.fsdecode(os.path.normpath(os.path.join(self.directory, self.name)))


def find_stores(content: Path) -> list[Store]:
    stored = survey.current_in(survey.survey(content, [redis.REDIS], reads_headers=True))
    stored.sort(key=lambda found: found[1].changed_ns)
    return [Store(os.fsencode(path), bool(one.log), os.fsencode(one.entry)) for path, one in stored]


def require_read(target: Target, stores: Collection[Store]) -> None:
    server = databases.find_memory_server(target) if stores and target.path.exists() else None
    if server is None:
        return
    stored = []
    for store in stores:
        name = os.fsdecode(store.name)
        content = Content(engine=server.engine.name, has_data=True, fingerprint="")
        named = replace(content, log=name) if store.is_append_only else replace(content, snapshot=name)
        stored.append((os.fsdecode(store.directory), named))
    source = server.source(target)
    if (miss := find_miss(source, stored)) is not None:
        raise BackupFailed("method", redis.MEMORY.describe_miss(source, miss))


# --- manor.lithos -----------------------------------------------------------------------------------------------------


def loaded_path(command: Command, read: ReadScript) -> str | None:
    return redis.MEMORY.loaded_path(command.words[1:], lambda path: read(posixpath.join(command.workdir, path)))


def is_sqlite_header(header: bytes) -> bool:
    return header.startswith(sqlite.SQLITE_HEADER)


def find_contents(top: int, entries: Entries) -> Iterator[Content]:
    yield from redis.MEMORY.find_contents(top, entries, True)


def _engines(with_redis: bool) -> list[Engine]:
    return [engine for engine in engines.SERVERS if with_redis or engine.memory is None]


def read_contents(top: int, *, with_redis: bool) -> list[Content]:
    return survey.read_contents(top, ".", _engines(with_redis))


def search_contents(top: int, *, with_redis: bool) -> Iterator[tuple[str, list[Content]]]:
    for database in survey.survey(top, _engines(with_redis), is_quick=True, reads_headers=True):
        if database.contents:
            yield "." if database.path == "." else f"./{database.path}", database.contents
