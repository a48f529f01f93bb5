"""Tell from a command line which database server it names, and where that will keep its data. No I/O."""

from __future__ import annotations

import functools
import posixpath
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from manor.host.databases.capabilities import Engine
from manor.host.databases.detection.commands import Command, ReadScript, commands_run_by
from manor.host.lithos_files.container import DataVolume, ImagePath, Persistent, Volume

_WITHOUT_DATA: Final = frozenset({"--version", "-V", "--help", "--describe-config"})


class Database(Struct, frozen=True):
    """A server's data directory, which is `below` a container's mount point."""

    server: Engine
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
    """Yield the databases in shared volumes whose server a container's command names."""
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
    """Yield the paths in a container from which the servers that its command names load their data."""
    for server, inner in _server_commands(command, read):
        path = _absolute(_loaded_path(server, inner, read), inner)
        if path is not None:
            yield path


@functools.cache
def _servers_by_program() -> Mapping[str, Engine]:
    from manor.host.databases.engines import SERVERS  # only a container with volumes needs that table

    return {program: server for server in SERVERS for program in (*server.programs, *server.launchers)}


def _server_commands(command: Command, read: ReadScript) -> Iterator[tuple[Engine, Command]]:
    for written in commands_run_by(command, read):
        inner = _with_implied_program(written, read)
        server = _servers_by_program().get(inner.program)
        if server is not None and _opens_data(server, inner):
            yield server, inner


def _with_implied_program(command: Command, read: ReadScript) -> Command:
    """Apply the convention of official images: an entrypoint passes options or a config file to the image's server."""
    arguments = command.words[1:]
    is_for_server = bool(arguments) and (arguments[0].startswith("-") or arguments[0].endswith(".conf"))
    if command.program == "docker-entrypoint.sh" and is_for_server:
        for program in _servers_by_program():
            if any(read(path) is not None for path in command.paths_of(program)):
                return replace(command, words=[program, *arguments])
    return command


def _absolute(written: str | None, command: Command) -> PurePosixPath | None:
    """Return a command's path in its container, or None if only a shell could compute it."""
    if not written or "$" in written:
        return None
    return PurePosixPath(posixpath.normpath(posixpath.join(command.workdir, written)))


def _opens_data(server: Engine, command: Command) -> bool:
    if server.launch_verbs and command.program in server.launchers:
        return any(verb in command.words for verb in server.launch_verbs)
    return _WITHOUT_DATA.union(server.without_data).isdisjoint(command.words)


def _loaded_path(server: Engine, command: Command, read: ReadScript) -> str | None:
    if server.memory is None:
        return _data_directory(server, command)
    return server.memory.loaded_path(command.words[1:], lambda path: read(posixpath.join(command.workdir, path)))


def _data_directory(server: Engine, command: Command) -> str:
    directory = command.environ.get(server.variable) or server.default
    for word, following in zip(command.words, [*command.words[1:], ""], strict=True):
        for option in server.options:
            with_value = f"{option}=" if option.startswith("--") else option
            if word == option:
                directory = following
            elif word.startswith(with_value):
                directory = word.removeprefix(with_value)
    return directory
