"""Tell whether a volume's services use its new content: before the swap if possible, and again once they run.

A database that does not find its files creates empty ones, and is healthy. So the databases of staged content are
recorded, and compared with those that the services had before, and have afterwards.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from manor.data.backup.databases import VolumeServer, find_memory_server, servers_on
from manor.data.backup.inside import containers_using
from manor.data.backup.isolated import database_directories, services_writing
from manor.data.backup.model import BackupFailed, Target
from manor.host.databases.engines import SERVERS
from manor.host.databases.files import Content
from manor.host.databases.sources import Source, find_miss
from manor.host.databases.sqlite import find_sqlite_files
from manor.host.databases.survey import current_in, find_servers, survey
from manor.host.kernel.files import remove_tree, write_whole
from manor.host.lithos_files.container import DataVolume
from manor.host.volumes.disk.unopened import mark_unopened
from manor.host.volumes.disk.volume import Volume
from manor.lithos.validation.results import Instance

_Stored = list[tuple[str, Content]]  # with their directories


class _MemoryFile(msgspec.Struct, frozen=True):
    directory: bytes  # relative to the volume
    is_append_only: bool
    name: bytes = b""  # of its file or subdirectory

    def as_stored(self, engine: str) -> tuple[str, Content]:
        name = os.fsdecode(self.name)
        snapshot, log = ("", name) if self.is_append_only else (name, "")
        content = Content(engine=engine, has_data=True, fingerprint="", snapshot=snapshot, log=log)
        return os.fsdecode(self.directory), content


class _Staged(msgspec.Struct, frozen=True, kw_only=True):
    inode: int  # of its top directory, which the swap keeps
    databases: list[bytes]  # a file's name may be no text
    memory_files: list[_MemoryFile] = msgspec.field(name="redis_stores", default_factory=list)
    replaced: list[bytes] = []  # the databases of the content before it
    doubt: str = ""


def check_staged(target: Target) -> str:
    """Record the staged content's databases, and return why the services probably would not find it, or nothing.

    If they certainly would not, delete that content and raise BackupFailed.
    """
    staged = _staging(target) / "data"
    record = _staging(target) / "databases.json"
    record.unlink(missing_ok=True)
    stored = _find_stored(staged)
    databases = {*(path for path, one in stored if not one.file), *find_sqlite_files(staged)}
    replaced = {*find_servers(target.path), *find_sqlite_files(target.path)}
    facts = _Staged(
        inode=staged.stat().st_ino,
        databases=sorted(map(os.fsencode, databases)),
        replaced=sorted(map(os.fsencode, replaced)),
        memory_files=[
            _MemoryFile(os.fsencode(path), bool(one.log), os.fsencode(one.entry)) for path, one in stored if one.file
        ],
    )
    server = find_memory_server(target)
    doubt = _compare_layouts(target, staged, facts, stored, server)
    if not os.listdir(staged):  # there is nothing that could go unused
        return doubt
    try:
        _require_found(target, staged, stored, server)
    except BackupFailed:
        (_staging(target) / "complete").unlink(missing_ok=True)
        remove_tree(staged)
        raise
    write_whole(record, msgspec.json.encode(msgspec.structs.replace(facts, doubt=doubt)))
    if databases:
        mark_unopened(target.path, staged)
    return doubt


def require_found(target: Target, content: Path) -> None:
    """Raise BackupFailed if the volume's services certainly would not find the data of this content."""
    if os.listdir(content):
        _require_found(target, content, _find_stored(content), find_memory_server(target))


def _require_found(target: Target, content: Path, stored: _Stored, server: VolumeServer | None) -> None:
    services = services_writing(target)
    sources = _running_sources(target) or _configured_sources(target, services)
    misses = [miss for source in sources if (miss := find_miss(source, stored)) is not None]
    if sources and len(misses) == len(sources):
        found = [miss.directory for miss in misses if miss.content is not None]
        cause = _describe_mismatch([source.directory for source in sources], found)
        remedy = "use a copy with that layout, or first deploy the data directory that this one needs"
        raise BackupFailed("method", f"{cause}{'' if found else f' of {sources[0].engine}'}; {remedy}")
    _require_mounted_part(target, services, content)
    if server is not None:
        _require_read(target, server, stored)


def _require_read(target: Target, server: VolumeServer, stored: _Stored) -> None:
    """Raise BackupFailed if the content has files of a server in memory, and that would read none of them."""
    if server.engine.memory is not None and any(one.file for _, one in stored):
        source = server.source(target)
        if (miss := find_miss(source, stored)) is not None:
            raise BackupFailed("method", server.engine.memory.describe_miss(source, miss))


def _require_mounted_part(target: Target, services: Collection[Instance], staged: Path) -> None:
    """Raise BackupFailed if the services mount only directories of the volume that the content lacks."""
    mounts = [mount for instance in services for mount in instance.container.volumes.values()]
    parts = {mount.subpath or "." for mount in mounts if isinstance(mount, DataVolume) and mount.name == target.name}
    if parts and not any(os.path.lexists(staged / part) for part in parts):
        cause = f"the services mount {min(parts)!a} of the volume, which the new content lacks"
        raise BackupFailed("method", f"{cause}; use a copy with that layout, or first deploy without that `subpath`")


def _compare_layouts(target: Target, staged: Path, facts: _Staged, stored: _Stored, server: VolumeServer | None) -> str:
    """Return how the staged content is laid out differently from the present one, or nothing.

    That is no proof of a mistake, because the present content may be the one that is wrong.
    """
    if not target.path.exists():
        return ""
    if facts.replaced and set(facts.replaced).isdisjoint(facts.databases):
        return _describe_mismatch(_decoded(facts.replaced), _decoded(facts.databases))
    if server is not None:
        return "" if facts.memory_files else "Redis runs on the volume, but the new content has none of its files"
    files = [(path, one) for path, one in _find_stored(target.path) if one.file] if facts.memory_files else []
    for path, used in [(path, one) for path, one in files if one.log] or files:
        miss = find_miss(Source(used.engine, path, bool(used.log), (used.file,)), stored)
        if miss is not None and miss.content is not None:
            had, has = Path(path, used.entry), Path(miss.directory, miss.content.entry)
            return f"Redis has used {str(had)!a}, but the new content has {str(has)!a}"
    present = set(os.listdir(target.path))
    if present and present.isdisjoint(os.listdir(staged)):
        for directory, subdirectories, names in os.walk(staged):
            if common := present.intersection([*subdirectories, *names]):
                deeper = os.path.relpath(directory, staged)
                return f"the volume has {min(common)!a} at its top, but the new content has it in {deeper!a}"
    return ""


def require_used(target: Target) -> str:
    """Raise BackupFailed if a service has created a new database in place of using the swapped-in content.

    Return a doubt that the running services have not settled, or nothing.
    """
    try:
        staged = msgspec.json.decode((_staging(target) / "databases.json").read_bytes(), type=_Staged)
    except (FileNotFoundError, msgspec.DecodeError):
        return ""
    if not target.path.exists() or staged.inode != target.path.stat().st_ino:
        return ""
    if (server := find_memory_server(target)) is not None:
        _require_read(target, server, [file.as_stored(server.engine.name) for file in staged.memory_files])
    loaded = _decoded(staged.databases)
    replaced = _decoded(staged.replaced)
    served = {source.directory for source in _running_sources(target)}
    created = served - loaded
    if loaded:  # an application may add SQLite files of its own
        added = set(find_sqlite_files(target.path)) - loaded
        created |= {path for path in added if any(_differ_in_depth(path, other) for other in loaded)}
        if replaced.isdisjoint(loaded):
            created |= added & replaced
    if created:
        cause = f"the service has created an empty database: {_describe_mismatch(created, loaded)}"
        raise BackupFailed("method", f"{cause}; deploy the path that the data has, or load it at the right depth")
    if staged.doubt and not served:
        return f"{staged.doubt}; deploy the settings that this content was written with"
    return _describe_hidden_files(target)


def _describe_hidden_files(target: Target) -> str:
    """Return which directory has files but lies below the mount of another volume, or nothing."""
    for service in services_writing(target):
        volumes = service.container.volumes
        mounts = [(Path(point), mount) for point, mount in volumes.items() if isinstance(mount, DataVolume)]
        for (outer_point, outer), (inner_point, inner) in itertools.permutations(mounts, 2):
            if outer.name != target.name or inner.name == target.name or outer_point not in inner_point.parents:
                continue
            hidden = Path(outer.subpath or "", inner_point.relative_to(outer_point))
            directory = target.path.resolve() / hidden
            if os.path.realpath(directory) == str(directory) and directory.is_dir() and os.listdir(directory):
                return (
                    f"the volume `{inner.name}` hides the files in {str(hidden)!a}; deploy without that mount, or run"
                    f" `manor volumes load {target.sandbox}/{inner.name} NODE:{target.path / hidden}`"
                )
    return ""


def _decoded(paths: Collection[bytes]) -> set[str]:
    return set(map(os.fsdecode, paths))


def _staging(target: Target) -> Path:
    return Volume(target.path).hidden(".incoming")


def _find_stored(directory: Path) -> _Stored:
    engines = [engine for engine in SERVERS if engine.files or engine.memory]
    return current_in(survey(directory, engines, reads_headers=True))


def _running_sources(target: Target) -> list[Source]:
    return [one.source(target) for one in servers_on(target.path, containers_using(target)) if one.engine.files]


def _configured_sources(target: Target, services: Collection[Instance]) -> list[Source]:
    """Return the volume's data directories on which its stopped services will start a server."""
    claimed = {directory for service in services for directory in database_directories(target, service)}
    servers = find_servers(target.path).items()
    return [Source(engine.name, path) for path, engine in servers if (target.path / path).resolve() in claimed]


def _differ_in_depth(path: str, other: str) -> bool:
    return path.endswith(f"/{other}") or other.endswith(f"/{path}")


def _describe_mismatch(expected: Collection[str], found: Collection[str]) -> str:
    has = f"its own at {_place(min(found))}" if found else "no database files"
    return f"the database belongs at {_place(min(expected))}, but the new content has {has}"


def _place(path: str) -> str:
    return "the top of the volume" if path == "." else ascii(path)
