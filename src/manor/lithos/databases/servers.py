"""The database servers that lithos knows, and where a command line makes them keep their data. No I/O."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from manor.lithos.databases.commands import Command, ReadScript, commands_run_by
from manor.lithos.databases.redis_settings import loaded_path
from manor.lithos.formats.container import DataVolume, ImagePath, Persistent, Volume


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A kind of server. Its data directory is the value of one of `options`, else of `variable`, else `default`."""

    name: str
    programs: tuple[str, ...]
    launchers: tuple[str, ...] = ()  # programs that start it
    markers: tuple[str, ...] = ()  # files at the top of its data directory
    options: tuple[str, ...] = ()
    variable: str = ""
    default: str = ""


REDIS: Final = Server(
    name="Redis or Valkey",
    programs=("redis-server", "valkey-server", "keydb-server"),
    markers=("dump.rdb", "appendonlydir", "appendonly.aof"),
    options=("--dir",),
    default=".",
)
SERVERS: Final = (
    Server(
        name="PostgreSQL",
        programs=("postgres", "postmaster"),
        launchers=("pg_ctl",),
        markers=("PG_VERSION",),
        options=("-D", "--pgdata"),
        variable="PGDATA",
    ),
    Server(
        name="MariaDB or MySQL",
        programs=("mariadbd", "mysqld"),
        launchers=("mariadbd-safe", "mysqld_safe"),
        markers=("ibdata1",),
        options=("--datadir",),
        default="/var/lib/mysql",
    ),
    Server(name="MongoDB", programs=("mongod",), markers=("WiredTiger",), options=("--dbpath",), default="/data/db"),
    REDIS,
    Server(
        name="RabbitMQ",
        programs=("rabbitmq-server",),
        variable="RABBITMQ_MNESIA_BASE",
        default="/var/lib/rabbitmq/mnesia",
    ),
)
_BY_PROGRAM: Final = {program: server for server in SERVERS for program in (*server.programs, *server.launchers)}
_WITHOUT_DATA: Final = frozenset({"--version", "-V", "--help", "--describe-config", "--sentinel"})


@dataclass(frozen=True, slots=True)
class Database:
    """A server's data directory, which is `below` a container's mount point."""

    server: Server
    mount_point: str
    below: str


def is_shared_and_writable(volume: Volume) -> bool:
    """Return whether a container writes through this mount to a directory that others can mount too."""
    if isinstance(volume, DataVolume):
        return volume.name is not None and not volume.read_only
    return isinstance(volume, Persistent)


def path_in_image(volumes: Mapping[str, Volume], path: PurePosixPath) -> str:
    """Return where the image has a path of the container, which may be in a mounted part of the image."""
    for mount_point in sorted(filter(path.is_relative_to, volumes), key=len, reverse=True):
        volume = volumes[mount_point]
        below = path.relative_to(mount_point)
        if isinstance(volume, ImagePath):
            return str(volume.path / below)
        if isinstance(volume, DataVolume) and volume.ship:
            return str(PurePosixPath(volume.ship, volume.subpath or "", below))
    return str(path)


def databases_started_by(command: Command, volumes: Mapping[str, Volume], read: ReadScript) -> Iterator[Database]:
    """Yield the databases in shared volumes that a container's command starts, itself or through shell scripts."""
    if not any(map(is_shared_and_writable, volumes.values())):
        return
    for server, inner in _server_commands(command, read):
        directory = _absolute(_data_directory(server, inner), inner)
        if directory is None:
            continue
        mount_point = max(filter(directory.is_relative_to, volumes), key=len, default=None)
        if mount_point is not None and is_shared_and_writable(volumes[mount_point]):
            yield Database(server, mount_point, str(directory.relative_to(mount_point)))


def data_paths(command: Command, read: ReadScript) -> Iterator[PurePosixPath]:
    """Yield the paths in a container from which the servers that its command starts load their data."""
    for server, inner in _server_commands(command, read):
        written = loaded_path(inner, read) if server is REDIS else _data_directory(server, inner)
        path = _absolute(written, inner)
        if path is not None:
            yield path


def _server_commands(command: Command, read: ReadScript) -> Iterator[tuple[Server, Command]]:
    for inner in commands_run_by(command, read):
        server = _BY_PROGRAM.get(inner.program)
        if server is not None and _opens_data(inner):
            yield server, inner


def _absolute(written: str | None, command: Command) -> PurePosixPath | None:
    """Return a command's path in its container, or None if only a shell could compute it."""
    if not written or "$" in written:
        return None
    return PurePosixPath(posixpath.normpath(posixpath.join(command.workdir, written)))


def _opens_data(command: Command) -> bool:
    if command.program == "pg_ctl":
        return "start" in command.words or "restart" in command.words
    return _WITHOUT_DATA.isdisjoint(command.words)


def _data_directory(server: Server, command: Command) -> str:
    directory = command.environ.get(server.variable) or server.default
    for word, following in zip(command.words, [*command.words[1:], ""], strict=True):
        for option in server.options:
            with_value = f"{option}=" if option.startswith("--") else option
            if word == option:
                directory = following
            elif word.startswith(with_value):
                directory = word.removeprefix(with_value)
    return directory
