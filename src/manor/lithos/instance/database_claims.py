"""Find the data directories on which a container that is about to start will, or could, run a database server."""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

from manor.host.databases.capabilities import Engine
from manor.host.databases.detection.commands import SCRIPT_BYTES_MAX, Command, ReadScript
from manor.host.databases.detection.servers import (
    data_paths,
    databases_started_by,
    is_shared_and_writable,
    path_in_image,
)
from manor.host.databases.detection.start_scripts import commands_in_scripts
from manor.host.databases.engines import SERVERS, memory_of, servers_named
from manor.host.databases.files import list_entries
from manor.host.databases.sources import Source, find_miss
from manor.host.databases.survey import current_in, survey
from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import open_inside
from manor.host.lithos_files.container import DataVolume, Volume
from manor.host.volumes.disk.unopened import is_unopened, mark_opened
from manor.image_delivery.layers import find_named, locate
from manor.lithos.errors import StartRefused
from manor.lithos.validation.results import Instance, PlannedVolume

ANY_SERVER: Final = ""  # in the claim on a whole mount
_ListCommands = Callable[[Command, ReadScript], Iterator[Command]]


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """A shared directory that a container can write to: a whole mount, or a server's data directory.

    Attributes:
        directory: on the host. It may not exist yet.
        volume: its name, or the mount point of a host path.
        is_certain: its command names the server, or it has run it. Otherwise the directory merely holds such data.
        programs: the files of its image that are this server.
        is_observed: the server was seen on a directory that the command does not name.
    """

    server: str
    directory: str
    volume: str
    is_certain: bool
    programs: tuple[str, ...] = ()
    is_observed: bool = False


class Writer(msgspec.Struct, frozen=True, kw_only=True):
    """What others have to know of a container that can write to shared directories.

    Attributes:
        command: a hash of its program and arguments.
        programs: the name of a server -> the files of its image that are this server.
    """

    command: str = ""
    programs: dict[str, tuple[str, ...]] = {}


def find_claims(
    instance: Instance, image: Path, command: Command, list_commands: _ListCommands = commands_in_scripts
) -> list[Claim]:
    """Return a container's claims, the certain ones first. By default, those include what its scripts might start."""
    mounts = {planned.mount_point: planned for planned in instance.volumes}
    shared = [planned for planned in instance.volumes if is_shared_and_writable(planned.volume)]
    if not shared:
        return []
    volumes = {mount_point: planned.volume for mount_point, planned in mounts.items()}
    read = partial(_read_file, volumes, image)
    commands = list_commands(command, read)
    started = [database for inner in commands for database in databases_started_by(inner, volumes, read)]
    claims = [_claim(one.server, mounts[one.mount_point], one.below, is_certain=True) for one in started]
    others = [server for server in SERVERS if all(database.server != server for database in started)]
    for planned in shared:
        top = _host_directory(planned, ".")
        claims.append(Claim(server=ANY_SERVER, directory=top, volume=_volume_name(planned), is_certain=False))
        base, mounted = _source(planned)
        with contextlib.suppress(OSError):
            for server, below, _ in survey(base, others, beneath=mounted, is_quick=True):
                programs = _programs_in_image([server], image, command).get(server.name, ())
                claims.append(_claim(server, planned, below, programs=programs))
    return list(dict.fromkeys(claims))


def find_data_paths(instance: Instance, image: Path, command: Command) -> set[PurePosixPath]:
    """Return the paths in a container from which the servers that it might start load their data."""
    read = partial(_read_file, {planned.mount_point: planned.volume for planned in instance.volumes}, image)
    return {path for inner in commands_in_scripts(command, read) for path in data_paths(inner, read)}


def shared_mounts(claims: Collection[Claim]) -> dict[str, str]:
    """Return the directories of the host that a container has mounted, with their volumes."""
    return {claim.directory: claim.volume for claim in claims if claim.server == ANY_SERVER}


def describe_writer(instance: Instance, image: Path, command: Command) -> Writer:
    words = (instance.container.executable, *instance.arguments, *command.words[1 + len(instance.arguments) :])
    return Writer(
        command=hashlib.sha256(ascii(words).encode()).hexdigest(),  # without the secrets that `command` has
        programs=_programs_in_image(SERVERS, image, command),
    )


def has_program(image: Path, path: str) -> bool:
    return _inode_of_file(image, path) is not None


def checker_paths(program: str) -> list[str]:
    """Return where a covered server stays available, under the names that make it only read a file."""
    name = posixpath.basename(program)
    memories = (server.memory for server in SERVERS if server.memory and name in server.programs)
    return [f"/.manor/tools/{name}/{checker}" for memory in memories for checker in memory.checkers]


def has_restored_volume(instance: Instance) -> bool:
    """Return whether it mounts content that was restored or loaded, and that no database server has opened yet."""
    return any(planned.host and is_unopened(Path(planned.host.path).resolve()) for planned in instance.volumes)


def require_restored_database(instance: Instance, claims: Collection[Claim]) -> None:
    """Raise StartRefused if a server would create an empty database beside the one that was just restored or loaded."""
    certain = [claim for claim in claims if claim.is_certain and not memory_of(claim.server)]  # its config may differ
    for planned in instance.volumes:
        if not isinstance(planned.volume, DataVolume) or planned.host is None:
            continue
        own = [claim for claim in certain if claim.volume == planned.volume.name]
        base = os.path.realpath(planned.host.base)
        top = Path(base, planned.host.beneath)
        if not own or not is_unopened(top.resolve()):
            continue
        stored = current_in(survey(top, servers_named(own[0].server)))
        wanted = sorted(os.path.relpath(claim.directory, top) for claim in own)
        misses = [find_miss(Source(own[0].server, directory), stored) for directory in wanted]
        if stored and all(misses):
            raise StartRefused(
                f"{own[0].server} would start empty in {wanted[0]!a} of the volume `{own[0].volume}`, whose restored"
                f" database is in {min(dict(stored))!a}; deploy with that data directory, or move it with `manor run`"
            )
        mark_opened(top.resolve())


def _claim(
    server: Engine, planned: PlannedVolume, below: str, *, is_certain: bool = False, programs: tuple[str, ...] = ()
) -> Claim:
    directory, volume = _host_directory(planned, below), _volume_name(planned)
    return Claim(server=server.name, directory=directory, volume=volume, is_certain=is_certain, programs=programs)


def _host_directory(planned: PlannedVolume, below: str) -> str:
    return posixpath.normpath(posixpath.join(*_source(planned), below))


def _volume_name(planned: PlannedVolume) -> str:
    name = planned.volume.name if isinstance(planned.volume, DataVolume) else None
    return name or planned.mount_point


def _source(planned: PlannedVolume) -> tuple[str, str]:
    """Return a trusted directory of the host, and the mounted path below it."""
    assert planned.host is not None
    subpath = planned.volume.subpath if isinstance(planned.volume, DataVolume) else None
    return os.path.realpath(planned.host.base), str(PurePosixPath(planned.host.beneath, subpath or ""))


def _read_file(volumes: Mapping[str, Volume], image: Path, path: str) -> bytes | None:
    """Return the start of a regular file that the container gets from its image, or None."""
    inside = path_in_image(volumes, PurePosixPath(path))
    with contextlib.suppress(OSError, ValueError), closing_fd(open_inside(*locate(image, inside), os.O_PATH)) as found:
        if os.path.isfile(found):
            with open(f"/proc/self/fd/{found}", "rb") as file:
                return file.read(SCRIPT_BYTES_MAX)
    return None


def _programs_in_image(servers: Collection[Engine], image: Path, command: Command) -> dict[str, tuple[str, ...]]:
    """Return one path for each file of the image that has a usual name of a server, by the names of those it has."""
    usual = {server.name: [path for name in server.programs for path in command.paths_of(name)] for server in servers}
    parts = [path.rpartition("/") for paths in usual.values() for path in paths]
    present = find_named(image, {directory for directory, _, _ in parts}, {name for _, _, name in parts})
    programs = {}
    for server in servers:
        paths = [path for path in usual[server.name] if path in present]
        if files := _distinct_files(image, [*paths, *_versions(server, image)]):
            programs[server.name] = files
    return programs


def _versions(server: Engine, image: Path) -> Iterator[str]:
    """Yield where each installed version of a server has its program."""
    if server.versions:
        with contextlib.suppress(OSError):
            layer, inside = locate(image, server.versions)
            for version in list_entries(layer, inside.lstrip("/")):
                yield f"{server.versions}/{version}/bin/{server.programs[0]}"


def _distinct_files(image: Path, paths: list[str]) -> tuple[str, ...]:
    by_inode: dict[int, str] = {}
    for path in paths:
        if (inode := _inode_of_file(image, path)) is not None:
            by_inode.setdefault(inode, posixpath.normpath(path))
    return tuple(by_inode.values())


def _inode_of_file(image: Path, path: str) -> int | None:
    with contextlib.suppress(OSError), closing_fd(open_inside(*locate(image, path), os.O_PATH)) as found:
        if os.path.isfile(found):
            return os.fstat(found).st_ino
    return None
