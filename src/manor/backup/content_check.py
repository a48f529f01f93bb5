"""Tell whether a volume's services use its new content: before the swap if possible, and again once they run.

A database that does not find its files creates empty ones, and is healthy. So the databases of staged content are
recorded, and compared with those that the services had before, and have afterwards.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from manor.backup import redis
from manor.backup.databases import find_servers
from manor.backup.inside import containers_using
from manor.backup.isolated import services_writing
from manor.backup.model import BackupFailed, Target
from manor.backup.paused_copy import find_sqlite_files
from manor.backup.redis_stores import Store, find_stores, require_read
from manor.backup.split_databases import running_servers
from manor.kernel.files import remove_tree, write_whole
from manor.lithos.databases.commands import Command
from manor.lithos.formats.container import DataVolume
from manor.lithos.instance.database_claims import find_claims
from manor.lithos.validation.resolve import has_secrets
from manor.lithos.validation.secrets import sandbox_keys, secret_variables
from manor.volumes.disk.unopened import mark_unopened
from manor.volumes.disk.volume import Volume


class _Staged(msgspec.Struct, frozen=True, kw_only=True):
    inode: int  # of its top directory, which the swap keeps
    databases: list[bytes]  # a file's name may be no text
    redis_stores: list[Store] = []


def check_staged(target: Target) -> set[str]:
    """Record and return the staged content's databases.

    If the server would not find its files there, delete that content and raise BackupFailed.
    """
    staged = _staging(target) / "data"
    record = _staging(target) / "databases.json"
    record.unlink(missing_ok=True)
    if not os.listdir(staged):  # there is nothing that could go unused
        return set()
    databases = _find_databases(staged)
    stores = find_stores(staged)
    try:
        _require_served_directory(target, databases)
        _require_mounted_part(target, staged)
        require_read(target, stores)
    except BackupFailed:
        (_staging(target) / "complete").unlink(missing_ok=True)
        remove_tree(staged)
        raise
    facts = _Staged(inode=staged.stat().st_ino, databases=sorted(map(os.fsencode, databases)), redis_stores=stores)
    write_whole(record, msgspec.json.encode(facts))
    if databases:
        mark_unopened(target.path, staged)
    return databases


def _require_served_directory(target: Target, databases: Collection[str]) -> None:
    served = _served_directories(target) or _configured_directories(target)
    if served and served.isdisjoint(databases):
        remedy = "use a copy with that layout, or first deploy the data directory that this one needs"
        raise BackupFailed("method", f"{_describe_mismatch(served, databases)}; {remedy}")


def _require_mounted_part(target: Target, staged: Path) -> None:
    """Raise BackupFailed if the services mount only directories of the volume that the content lacks."""
    mounts = [mount for instance in services_writing(target) for mount in instance.container.volumes.values()]
    parts = {mount.subpath or "." for mount in mounts if isinstance(mount, DataVolume) and mount.name == target.name}
    if parts and not any(os.path.lexists(staged / part) for part in parts):
        cause = f"the services mount {min(parts)!a} of the volume, which the new content lacks"
        raise BackupFailed("method", f"{cause}; use a copy with that layout, or first deploy without that `subpath`")


def check_upload(target: Target) -> str:
    """Like `check_staged`, and return why the services probably would not find the content, or nothing.

    That is no proof, because the volume's present content may be the one that is wrong.
    """
    databases = check_staged(target)
    staged = _staging(target) / "data"
    if not target.path.exists():
        return ""
    present_databases = _find_databases(target.path)
    if present_databases and present_databases.isdisjoint(databases):
        return _describe_mismatch(present_databases, databases)
    if not find_stores(staged) and redis.find_server(target) is not None:
        return "Redis runs on the volume, but the new content has none of its files"
    present = set(os.listdir(target.path))
    if present and present.isdisjoint(os.listdir(staged)):
        for directory, subdirectories, files in os.walk(staged):
            if common := present.intersection([*subdirectories, *files]):
                deeper = os.path.relpath(directory, staged)
                return f"the volume has {min(common)!a} at its top, but the new content has it in {deeper!a}"
    return ""


def require_used(target: Target) -> None:
    """Raise BackupFailed if a service has created a new database in place of using the swapped-in content."""
    try:
        staged = msgspec.json.decode((_staging(target) / "databases.json").read_bytes(), type=_Staged)
    except (FileNotFoundError, msgspec.DecodeError):
        return
    if staged.inode != target.path.stat().st_ino:
        return
    require_read(target, staged.redis_stores)
    loaded = set(map(os.fsdecode, staged.databases))
    created = _served_directories(target) - loaded
    if loaded:  # an application may add SQLite files of its own
        added = set(find_sqlite_files(target.path)) - loaded
        created |= {path for path in added if any(_differ_in_depth(path, other) for other in loaded)}
    if created:
        cause = f"the service has created an empty database: {_describe_mismatch(created, loaded)}"
        raise BackupFailed("method", f"{cause}; deploy the path that the data has, or load it at the right depth")


def _staging(target: Target) -> Path:
    return Volume(target.path).hidden(".incoming")


def _find_databases(directory: Path) -> set[str]:
    """Return the relative paths of the servers' data directories and of SQLite files."""
    return {*find_servers(directory), *find_sqlite_files(directory)}


def _served_directories(target: Target) -> set[str]:
    servers = find_servers(target.path)
    return running_servers(target.path, servers, containers_using(target)) if servers else set()


def _configured_directories(target: Target) -> set[str]:
    """Return the volume's data directories on which its stopped services will start a server."""
    present = find_servers(target.path)
    if not present:
        return set()
    claimed = set()
    for instance in services_writing(target):
        config = instance.container
        environ = dict(instance.environ)
        if has_secrets(config):
            environ |= secret_variables(config, sandbox_keys(instance.limits, target.sandbox))
        command = Command((config.executable, *instance.arguments), environ, config.workdir)
        claims = find_claims(instance, instance.image.resolve(), command)
        claimed |= {os.path.realpath(claim.directory) for claim in claims if claim.is_certain}
    return {directory for directory in present if os.path.realpath(target.path / directory) in claimed}


def _differ_in_depth(path: str, other: str) -> bool:
    return path.endswith(f"/{other}") or other.endswith(f"/{path}")


def _describe_mismatch(expected: Collection[str], found: Collection[str]) -> str:
    has = f"its own at {_place(min(found))}" if found else "no database files"
    return f"the database belongs at {_place(min(expected))}, but the new content has {has}"


def _place(path: str) -> str:
    return "the top of the volume" if path == "." else ascii(path)
