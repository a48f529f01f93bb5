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

from manor.backup import redis
from manor.backup.databases import find_servers
from manor.backup.inside import containers_using
from manor.backup.isolated import database_directories, services_writing
from manor.backup.model import BackupFailed, Target
from manor.backup.redis_stores import Store, find_stores, require_read
from manor.backup.split_databases import running_servers
from manor.kernel.files import remove_tree, write_whole
from manor.lithos.formats.container import DataVolume
from manor.lithos.validation.results import Instance
from manor.volumes.database_files import find_sqlite_files
from manor.volumes.disk.unopened import mark_unopened
from manor.volumes.disk.volume import Volume


class _Staged(msgspec.Struct, frozen=True, kw_only=True):
    inode: int  # of its top directory, which the swap keeps
    databases: list[bytes]  # a file's name may be no text
    redis_stores: list[Store] = []
    replaced: list[bytes] = []  # the databases of the content before it
    doubt: str = ""


def check_staged(target: Target) -> str:
    """Record the staged content's databases, and return why the services probably would not find it, or nothing.

    If they certainly would not, delete that content and raise BackupFailed.
    """
    staged = _staging(target) / "data"
    record = _staging(target) / "databases.json"
    record.unlink(missing_ok=True)
    databases = _find_databases(staged)
    replaced = _find_databases(target.path) if target.path.exists() else set()
    facts = _Staged(
        inode=staged.stat().st_ino,
        databases=sorted(map(os.fsencode, databases)),
        replaced=sorted(map(os.fsencode, replaced)),
        redis_stores=find_stores(staged),
    )
    doubt = _compare_layouts(target, staged, facts)
    if not os.listdir(staged):  # there is nothing that could go unused
        return doubt
    try:
        _require_found(target, staged, databases, facts.redis_stores)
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
        _require_found(target, content, _find_databases(content), find_stores(content))


def _require_found(target: Target, content: Path, databases: Collection[str], redis_stores: list[Store]) -> None:
    services = services_writing(target)
    _require_served_directory(target, services, databases)
    _require_mounted_part(target, services, content)
    require_read(target, redis_stores)


def _require_served_directory(target: Target, services: Collection[Instance], databases: Collection[str]) -> None:
    served = _served_directories(target) or _configured_directories(target, services)
    if served and served.isdisjoint(databases):
        remedy = "use a copy with that layout, or first deploy the data directory that this one needs"
        raise BackupFailed("method", f"{_describe_mismatch(served, databases)}; {remedy}")


def _require_mounted_part(target: Target, services: Collection[Instance], staged: Path) -> None:
    """Raise BackupFailed if the services mount only directories of the volume that the content lacks."""
    mounts = [mount for instance in services for mount in instance.container.volumes.values()]
    parts = {mount.subpath or "." for mount in mounts if isinstance(mount, DataVolume) and mount.name == target.name}
    if parts and not any(os.path.lexists(staged / part) for part in parts):
        cause = f"the services mount {min(parts)!a} of the volume, which the new content lacks"
        raise BackupFailed("method", f"{cause}; use a copy with that layout, or first deploy without that `subpath`")


def _compare_layouts(target: Target, staged: Path, facts: _Staged) -> str:
    """Return how the staged content is laid out differently from the present one, or nothing.

    That is no proof of a mistake, because the present content may be the one that is wrong.
    """
    if not target.path.exists():
        return ""
    if facts.replaced and set(facts.replaced).isdisjoint(facts.databases):
        return _describe_mismatch(_decoded(facts.replaced), _decoded(facts.databases))
    if redis.find_server(target) is not None:
        return "" if facts.redis_stores else "Redis runs on the volume, but the new content has none of its files"
    present_stores = find_stores(target.path) if facts.redis_stores else []
    in_use = [store for store in present_stores if store.is_append_only] or present_stores
    lacking = set(in_use).difference(facts.redis_stores)
    if lacking:
        used = min(store.path for store in lacking)
        return f"Redis has used {used!a}, but the new content has {facts.redis_stores[-1].path!a}"
    present = set(os.listdir(target.path))
    if present and present.isdisjoint(os.listdir(staged)):
        for directory, subdirectories, files in os.walk(staged):
            if common := present.intersection([*subdirectories, *files]):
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
    require_read(target, staged.redis_stores)
    loaded = _decoded(staged.databases)
    replaced = _decoded(staged.replaced)
    served = _served_directories(target)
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


def _find_databases(directory: Path) -> set[str]:
    """Return the relative paths of the servers' data directories and of SQLite files."""
    return {*find_servers(directory), *find_sqlite_files(directory)}


def _served_directories(target: Target) -> set[str]:
    servers = find_servers(target.path)
    return running_servers(target.path, servers, containers_using(target)) if servers else set()


def _configured_directories(target: Target, services: Collection[Instance]) -> set[str]:
    """Return the volume's data directories on which its stopped services will start a server."""
    claimed = {directory for service in services for directory in database_directories(target, service)}
    return {directory for directory in find_servers(target.path) if (target.path / directory).resolve() in claimed}


def _differ_in_depth(path: str, other: str) -> bool:
    return path.endswith(f"/{other}") or other.endswith(f"/{path}")


def _describe_mismatch(expected: Collection[str], found: Collection[str]) -> str:
    has = f"its own at {_place(min(found))}" if found else "no database files"
    return f"the database belongs at {_place(min(expected))}, but the new content has {has}"


def _place(path: str) -> str:
    return "the top of the volume" if path == "." else ascii(path)
