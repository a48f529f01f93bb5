"""How a volume is copied, and how its copy is fed back."""

from __future__ import annotations

from pathlib import Path

from manor.backup import redis
from manor.backup.model import BackupFailed, Capture, Restored, Target, excluded_volumes
from manor.backup.paused_copy import copy_databases, copy_volume


def is_excluded(target: Target) -> bool:
    return f"{target.sandbox}/{target.name}" in excluded_volumes(target.schedule)


def capture(target: Target, work: Path) -> Capture:
    """Choose the method. Consistent copies of single files go to `work / "copies"`."""
    if (server := redis.find_server(target)) is not None:
        if redis.has_append_only_file(server):
            return copy_volume(target, work)
        redis.save(target, server)
        return copy_databases(target, work) or Capture("bgsave")
    return copy_databases(target, work) or Capture("live")


def feed(target: Target, restored: Restored) -> None:
    """Turn `restored.dump` into the content of `restored.data`."""
    raise BackupFailed("method", f"this release cannot feed a `{restored.method}` dump; read it with `restic dump`")
