"""Drills: restore a volume's newest backup into a scratch directory, and start its service on it with no network."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from pathlib import Path
from typing import Final

from manor.backup import dumps, history, isolated
from manor.backup.config import NEVER
from manor.backup.damage import check_repository, recording
from manor.backup.data_checks import check_server, check_sqlite_files
from manor.backup.databases import find_servers
from manor.backup.model import Snapshot, Target
from manor.backup.node import Node, now_ms
from manor.backup.redis_stores import find_stores, require_read
from manor.backup.restore import fetch
from manor.config.errors import ManorError
from manor.kernel.files import remove_tree
from manor.lithos.formats.state import Record
from manor.model.backup_status import Drill, VolumeBackupStatus
from manor.model.cron import last_due
from manor.volumes.disk.volume import Volume

FIRST_AFTER_MS: Final = 3_600_000  # since the node first saw the volume, so that a first deployment is left alone
RETRY_AFTER_MS: Final = 6 * 3_600_000
FREE_BYTES_MIN: Final = 1 << 30


def is_due(status: VolumeBackupStatus, schedule: str, now: int) -> bool:
    if status.last_good is None or schedule == NEVER:
        return False
    if status.drill is None:
        return now - status.since >= FIRST_AFTER_MS
    if status.drill.failed and now - status.drill.time >= RETRY_AFTER_MS:
        return True
    return (last_due(schedule, "UTC", now) or 0) > status.drill.time


def run_drill(node: Node, key: str) -> Drill:
    """Record the result in the node's status, and return it. Raises ManorError, OSError."""
    target, cluster = node.target(key), node.config().cluster
    with node.locked(key) as directory:
        _clean_up(target, directory)
        try:
            newest = history.newest_own(node.restic().snapshots(key), cluster, node.pin(key))
            if newest is None:
                raise ManorError("the repository has no backup of it; run `manor backup now`")
            node.update_status(key, drilled=newest.id)
            drill = Drill(time=now_ms(), text=_restore_and_start(node, target, newest, directory))
            node.update_status(key, verified=newest.id)
        except (ManorError, OSError) as error:
            drill = Drill(time=now_ms(), failed=True, text=str(error))
        finally:
            _clean_up(target, directory)
        node.update_status(key, drill=drill)
    return drill


def remove_leftovers(node: Node, key: str) -> None:
    """Clean up after a drill that was killed. It stays due."""
    with contextlib.suppress(BlockingIOError), node.locked(key, wait=False) as directory:
        if (directory / "drill").exists():
            _clean_up(node.target(key), directory)


def _restore_and_start(node: Node, target: Target, snapshot: Snapshot, directory: Path) -> str:
    """Return what was proved. Raises ManorError, OSError."""
    needed = Volume(target.path).size() + FREE_BYTES_MIN
    if shutil.disk_usage(directory).free < needed:
        raise ManorError(f"a drill needs {needed >> 20} MiB free in {directory}")
    key = f"{target.sandbox}/{target.name}"
    scratch = directory / "drill"
    (scratch / "restored").mkdir(parents=True)
    without_cache = dataclasses.replace(node, directory=scratch)  # as after the loss of this node
    with recording(node, key):
        fetched = fetch(without_cache, snapshot, scratch / "snapshot")
    if fetched.dump is not None:
        dumps.feed(target, fetched)
    volume = fetched.data.rename(scratch / "restored" / target.name)
    require_read(target, find_stores(volume))
    results = [f"restored {snapshot.id[:8]}", *check_sqlite_files(volume)]
    results += _start_service(target, snapshot, scratch, directory / "drill.log")
    if (damage := check_repository(node, key)) is not None:
        results.append(f"but {damage.text}")
    return "; ".join(results)


def _start_service(target: Target, snapshot: Snapshot, scratch: Path, log: Path) -> list[str]:
    if (service := isolated.standalone_service(target)) is None:
        return ["no service can run on it alone"]
    name = service.name.process
    servers = dict.fromkeys(find_servers(scratch / "restored" / target.name).values())
    checks: list[str] = []

    def check_data(container: Record) -> None:
        checks.extend(check_server(target, container, server) for server in servers)

    log.unlink(missing_ok=True)
    if (failure := isolated.try_service(target, service, scratch / "restored", log, inspect=check_data)) is None:
        return [*checks, f"{name} {'became healthy' if service.readiness or service.health else 'stayed up'} on it"]
    # The backup is to blame only if the service can do without a network at all.
    remove_tree(scratch / "restored")
    if isolated.try_service(target, service, scratch / "empty", scratch / "control.log") is not None:
        return [f"{name} cannot run alone, even on an empty volume"]
    raise ManorError(f"{name} runs on an empty volume, but on {snapshot.id[:8]} {failure}; see {log}")


def _clean_up(target: Target, directory: Path) -> None:
    if (directory / "drill").exists():
        isolated.remove_containers(target)
        remove_tree(directory / "drill")
