"""Choose how a volume is copied."""

from __future__ import annotations

from pathlib import Path

from manor.backup import dumps, redis
from manor.backup.databases import find_servers
from manor.backup.inside import containers_using
from manor.backup.model import BackupFailed, Capture, Target, excluded_volumes
from manor.backup.paused_copy import CannotCopy, copy_server, copy_sqlite, copy_volume
from manor.backup.split_databases import outside_parts, without_fragments


def is_excluded(target: Target) -> bool:
    return f"{target.sandbox}/{target.name}" in excluded_volumes(target.schedule)


def capture(target: Target, work: Path) -> Capture:
    """Consistent copies of single files go to `work / "copies"`."""
    if (declared := dumps.by_declared_command(target)) is not None:
        return declared
    has_append_only_file = False
    if (pid := redis.find_server(target)) is not None and not (has_append_only_file := redis.has_append_only_file(pid)):
        redis.save(target, pid)
    containers = containers_using(target)
    if not (servers := without_fragments(target.path, find_servers(target.path), containers)):
        if has_append_only_file:
            return copy_volume(target, work)
        return copy_sqlite(target, work) or Capture("live" if pid is None else "bgsave")
    if parts := outside_parts(target.path, servers, containers):
        remedy = "volumes are copied one at a time, so keep the whole database in one"
        reason = BackupFailed("method", f"the database keeps {parts[0]} outside this volume; {remedy}")
        return dumps.by_own_program(target, servers, reason)
    try:
        return copy_server(target, work)
    except CannotCopy as error:
        return dumps.by_own_program(target, servers, error)
