"""Drills: restore a volume's newest backup into a scratch directory, and start its service on it with no network.

A child process does that work. Its parent holds the drill's lock, and kills the child at the deadline, when a restore
or backup asks for it (see `drill_lock.py`), or when the command that has started it is gone.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.config.polling import polls
from manor.data.backup import drill_lock, history, isolated
from manor.data.backup.content_check import require_found
from manor.data.backup.continuous import moments
from manor.data.backup.continuous.model import Listing
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.damage import check_repository, recording
from manor.data.backup.databases import check_server
from manor.data.backup.model import StagedNotes, Target, has_passed
from manor.data.backup.node import Node, now_ms
from manor.data.backup.restore import fetch, prepare
from manor.data.backup.scratch_container import POLL_S
from manor.data.backup.snapshots import BackupSnapshot, ReplayedBase, is_future
from manor.host.backup_settings import NEVER, TRANSFER_WITHIN_S
from manor.host.databases.sqlite import check_sqlite_files
from manor.host.databases.survey import find_servers
from manor.host.kernel.files import remove_tree
from manor.host.kernel.forked_call import ForkedCall
from manor.host.lithos_files.state import Record
from manor.host.volumes.disk.volume import Volume
from manor.model.backup_status import Drill, VolumeBackupStatus
from manor.model.cron import last_due

# The first drill waits this long after the node first sees a volume, so as not to disturb a first deployment.
FIRST_AFTER_MS: Final = 3_600_000
RETRY_AFTER_MS: Final = 6 * 3_600_000
FREE_BYTES_MIN: Final = 1 << 30
_INTERRUPTIONS_MAX: Final = 3
_WITHIN_S: Final = 3600.0
# A drill's time limit grows with the size of the volume.
_SECONDS_PER_BYTE: Final = 600 / (1 << 30)


def is_due(status: VolumeBackupStatus, schedule: str, now: int) -> bool:
    if status.last_good is None or schedule == NEVER:
        return False
    if status.drill is None:
        return has_passed(FIRST_AFTER_MS, status.since, now)
    if is_future(status.drill.time, now) or (status.drill.failed and now - status.drill.time >= RETRY_AFTER_MS):
        return True
    return (last_due(schedule, "UTC", now) or 0) > status.drill.time


def run_drill(node: Node, key: str, *, is_abandoned: Callable[[], bool] = lambda: False) -> Drill:
    """Record the result in the node's status, and return it.

    Raises ManorError and OSError, also if the drill was ended early. It then stays due.
    """
    node.config()
    target = node.target(key)
    size = Volume(target.path).size() if target.path.exists() else 0
    within_s = min(_WITHIN_S + size * _SECONDS_PER_BYTE, TRANSFER_WITHIN_S)
    directory = node.directory_of(key)
    with drill_lock.drilling(node, key):
        _clean_up(target, directory)
        try:
            with contextlib.closing(ForkedCall(lambda: msgspec.json.encode(_attempt(node, key, directory)))) as child:
                drill = _await_result(node, key, child, within_s, is_abandoned)
        finally:
            _clean_up(target, directory)
        node.update_status(key, drill=drill, interrupted_drills=0)
    return drill


def _await_result(node: Node, key: str, child: ForkedCall, within_s: float, is_abandoned: Callable[[], bool]) -> Drill:
    for _ in polls(within_s, POLL_S):
        if (output := child.output()) is not None:
            break
        if (request := drill_lock.find_request(node, key)) is not None:
            return _give_way(node, key, request.purpose)
        if is_abandoned():
            raise ManorError("the drill was interrupted")
    else:
        return Drill(time=now_ms(), failed=True, text=f"it did not end within {within_s / 60:.0f} minutes")
    if not output:
        return Drill(time=now_ms(), failed=True, text="its process was killed, or has crashed")
    return msgspec.json.decode(output, type=Drill)


def _give_way(node: Node, key: str, purpose: str) -> Drill:
    """Raise ManorError, so that the drill stays due. If that goes on happening, return a failure instead."""
    interruptions = node.status(key).interrupted_drills + 1
    if interruptions >= _INTERRUPTIONS_MAX:
        cause = f"it has given way {interruptions} times in a row, last to {purpose}"
        return Drill(time=now_ms(), failed=True, text=f"{cause}; if the node lacks disk space for both, free some")
    node.update_status(key, interrupted_drills=interruptions)
    raise ManorError(f"the drill has given way to {purpose}; repeat it afterwards")


def _attempt(node: Node, key: str, directory: Path) -> Drill:
    try:
        cluster = node.config().cluster
        pin = node.pin(key)
        target = node.target(key)
        newest = history.newest_own(node.restic().snapshots(key), cluster, pin)
        continuous = list_continuous(node.restic()).of_volume(key) if node.config().window_s else Listing()
        latest = history.newest_own(moments.candidates(continuous, None), cluster, pin)
        if newest is None and latest is None:
            raise ManorError("the repository has no backup of it; run `manor backup now`")
        results = []
        node.update_status(key, drilled=newest and newest.id)
        if newest is not None:
            results.append(_restore_and_start(node, target, newest, directory))
            node.update_status(key, verified=newest.id, drilled=None)
        if latest is not None:
            _clean_up(target, directory)
            results.append(_restore_and_start(node, target, latest, directory))
        node.update_status(key, drilled=newest and newest.id)
        drill = Drill(time=now_ms(), text="; ".join(results))
    except (ManorError, OSError) as error:
        return Drill(time=now_ms(), failed=True, text=str(error))
    return drill


def remove_leftovers(node: Node, key: str) -> None:
    """Clean up after a drill that was killed. It stays due."""
    directory = node.directory_of(key)
    if (directory / "drill").exists():
        with contextlib.suppress(BlockingIOError), drill_lock.drilling(node, key, wait=False):
            _clean_up(node.target(key), directory)


def _restore_and_start(node: Node, target: Target, snapshot: BackupSnapshot, directory: Path) -> str:
    """Return what was proved. Raises ManorError, OSError."""
    needed = Volume(target.path).size() + FREE_BYTES_MIN
    if shutil.disk_usage(directory).free < needed:
        raise ManorError(f"a drill needs {needed >> 20} MiB free in {directory}")
    key = target.key
    scratch = directory / "drill"
    (scratch / "restored").mkdir(parents=True)
    # The drill runs without restic's cache, as a restore would after the loss of this node.
    without_cache = dataclasses.replace(node, directory=scratch)
    with recording(node, key):
        fetched = fetch(without_cache, snapshot, scratch / "snapshot")
    notes = prepare(node, target, snapshot, fetched, is_drill=True)
    volume = fetched.data.rename(scratch / "restored" / target.name)
    require_found(target, volume)
    done = (
        f"replayed the WAL to {history.format_time(snapshot.time)}"
        if isinstance(snapshot, ReplayedBase)
        else f"restored {snapshot.id[:8]}"
    )
    results = [done, *_describe_logins(notes), *check_sqlite_files(volume)]
    results += _start_service(target, snapshot, scratch, directory / "drill.log")
    if (damage := check_repository(node, key)) is not None:
        results.append(f"but {damage.text}")
    return "; ".join(results)


def _describe_logins(notes: StagedNotes) -> list[str]:
    """Return what was done to the logins. Raises ManorError if a restore would fail for that."""
    if notes.login_failure and notes.has_other_logins:
        raise ManorError(f"the backup has other passwords, which manor cannot replace: {notes.login_failure}")
    if notes.login_failure:
        return [f"a restore could not set other passwords: {notes.login_failure}"]
    return [f"set the logins {notes.logins}"] if notes.logins else []


def _start_service(target: Target, snapshot: BackupSnapshot, scratch: Path, log: Path) -> list[str]:
    if (service := isolated.standalone_service(target)) is None:
        return ["no service was started, since each needs others or the host"]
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
