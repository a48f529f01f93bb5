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


def find_stores(content: Path) -> list[Store]:
    """Return the stores in a copy of a volume. A snapshot that is older than the append-only files does not count."""
    written_at: dict[Store, float] = {}
    for directory, _, names, opened in os.fwalk(content):
        has_manifest = any(name.endswith(".aof.manifest") for name in names)  # in a subdirectory, since Redis 7
        top = os.path.dirname(directory) if has_manifest else directory
        for name in names:
            if name.endswith((".aof", ".rdb")):
                store = Store(os.fsencode(os.path.relpath(top, content)), has_manifest or name.endswith(".aof"))
                written_at[store] = max(written_at.get(store, 0), os.lstat(name, dir_fd=opened).st_mtime)
    return [store for store, time in written_at.items() if time >= written_at.get(Store(store.directory, True), 0)]


def require_read(target: Target, stores: Collection[Store]) -> None:
    """Raise BackupFailed if the volume's server reads none of these stores."""
    pid = redis.find_server(target) if stores and target.path.exists() else None
    if pid is None:
        return
    directory = _working_directory(target, pid)
    is_append_only = redis.has_append_only_file(pid)
    if Store(directory, is_append_only) in stores:
        return
    if Store(directory, not is_append_only) not in stores:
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


def _working_directory(target: Target, pid: int) -> bytes:
    working = os.stat(f"/proc/{pid}/cwd")
    found = (path for path, _, _, opened in os.fwalk(target.path) if os.path.samestat(working, os.fstat(opened)))
    return os.fsencode(os.path.relpath(next(found, target.path), target.path))
