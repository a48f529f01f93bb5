"""Tell whether a running Redis or Valkey would read a copy of its volume.

It reads either its append-only files or its snapshot, and starts empty or outdated if the data is in the other.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from manor.backup import redis
from manor.backup.model import BackupFailed, Target


class Store(msgspec.Struct, frozen=True):
    directory: bytes  # relative to the volume
    is_append_only: bool
    name: bytes = b""  # of its file or subdirectory

    @property
    def path(self) -> str:
        return os.fsdecode(os.path.normpath(os.path.join(self.directory, self.name)))


def find_stores(content: Path) -> list[Store]:
    """Return the stores in a copy of a volume. A snapshot that is older than the append-only files does not count."""
    files: list[tuple[Store, float]] = []
    for directory, _, names, opened in os.fwalk(content):
        has_manifest = any(name.endswith(".aof.manifest") for name in names)  # in a subdirectory, since Redis 7
        for name in names:
            if not name.endswith((".aof", ".rdb")):
                continue
            top, entry = os.path.split(directory) if has_manifest else (directory, name)
            is_append_only = has_manifest or name.endswith(".aof")
            store = Store(os.fsencode(os.path.relpath(top, content)), is_append_only, os.fsencode(entry))
            files.append((store, os.lstat(name, dir_fd=opened).st_mtime))
    files.sort(key=lambda file: file[1])
    appended_at = {store.directory: time for store, time in files if store.is_append_only}
    return list(dict.fromkeys(store for store, time in files if time >= appended_at.get(store.directory, 0)))


def require_read(target: Target, stores: Collection[Store]) -> None:
    """Raise BackupFailed if the volume's server reads none of these stores."""
    pid = redis.find_server(target) if stores and target.path.exists() else None
    if pid is None:
        return
    directory = _working_directory(target, pid)
    is_append_only = redis.has_append_only_file(pid)
    beside = [store for store in stores if store.directory == directory]
    names = [os.fsdecode(store.name) for store in beside if store.is_append_only == is_append_only]
    if names:
        _require_name(target, pid, ("appendfilename", "appenddirname") if is_append_only else ("dbfilename",), names)
        return
    if not beside:
        found = min(store.directory for store in stores)
        cause = f"Redis reads {os.fsdecode(directory)!a}, but this copy has its files in {os.fsdecode(found)!a}"
        raise BackupFailed("method", f"{cause}; use a copy with that layout")
    if is_append_only:
        cause = "Redis reads only append-only files, but this copy has a snapshot"
        remedy = "deploy with `--appendonly no`, repeat this, and run `CONFIG SET appendonly yes` to switch back"
    else:
        cause = "Redis reads only its snapshot, but this copy has newer append-only files"
        remedy = "deploy with `--appendonly yes`, and repeat this"
    raise BackupFailed("method", f"{cause}; {remedy}")


def _require_name(target: Target, pid: int, settings: Collection[str], names: Collection[str]) -> None:
    """Raise BackupFailed if none of these settings has one of the names."""
    values = {setting: redis.read_setting(target, pid, setting) for setting in settings}
    if any(values.values()) and set(names).isdisjoint(values.values()):
        told = " and ".join(f"`{setting}` is {value!a}" for setting, value in values.items() if value)
        cause = f"Redis's {told}, but this copy has {min(names)!a}"
        raise BackupFailed("method", f"{cause}; deploy with that name, and repeat this")


def _working_directory(target: Target, pid: int) -> bytes:
    working = os.stat(f"/proc/{pid}/cwd")
    found = (path for path, _, _, opened in os.fwalk(target.path) if os.path.samestat(working, os.fstat(opened)))
    return os.fsencode(os.path.relpath(next(found, target.path), target.path))
