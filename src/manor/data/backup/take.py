"""Take a backup of one volume, and apply retention to its earlier ones.

A snapshot holds `/files`, the volume, and `/copies`, a method's consistent copies of some files; or else only `/dump`.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup import damage, dumps, history, logins, methods, paused_copy
from manor.data.backup.drill_lock import end_drills
from manor.data.backup.dump_coverage import has_tables
from manor.data.backup.model import BackupFailed, Capture, Target, failure_of
from manor.data.backup.node import Node, now_ms
from manor.data.backup.restic import BACKUP_TAG, Restic, literal_pattern, tags_of
from manor.data.backup.snapshots import BackupSnapshot, DumpBackup, FileBackup, ScheduledBackup, SnapshotFacts
from manor.data.backup.volume_mount import mount_privately
from manor.host.kernel.files import remove_tree
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.presence import require_current
from manor.model.views.migrations import release_of_data


def back_up(node: Node, key: str, set_id: str = "") -> BackupSnapshot:
    """Take a snapshot, and record the result in the node's status. Raises ManorError, OSError."""
    # This raises if backups are disabled, so that the attempt is not recorded as a failure.
    node.config()
    with node.locked(key) as directory:
        node.follow_repository()
        node.follow_pin(key, node.pin(key))
        node.update_status(key, last_attempt=now_ms(), running_since=now_ms())
        try:
            with _work_directory(node, key, directory, wait=True) as work:
                snapshot = _take(node, key, work, set_id)
        except (ManorError, OSError) as error:
            node.update_status(key, running_since=None, failure=failure_of(error))
            raise
        unloadable = dumps.describe_unloadable(node.target(key)) if snapshot.is_dump else ""
        node.update_status(key, running_since=None, failure=None, unloadable=unloadable, **_as_newest(snapshot))
    return snapshot


def _as_newest(snapshot: BackupSnapshot) -> dict[str, object]:
    """Return the fields of a volume's status that describe its newest backup."""
    return {
        "last_good": snapshot.time,
        "snapshot": snapshot.id,
        "method": snapshot.method,
        "generation": snapshot.generation,
        "set_id": snapshot.in_set,
    }


def remove_backup(node: Node, removed: BackupSnapshot) -> None:
    """Delete a backup. If it was its volume's newest, record that, and the one before. Raises ManorError."""
    key, restic = removed.volume, node.restic()
    restic.run_unlocking(["forget", "--prune", "--quiet", "--", removed.id])
    pin = node.pin(key)
    if pin is None or (removed.cluster, removed.volume_id) != (node.config().cluster, pin.id):
        return
    own = (one for one in restic.snapshots(key) if (one.cluster, one.volume_id) == (removed.cluster, pin.id))
    newest = max(own, key=lambda one: (one.sequence, one.time), default=None)
    if newest is None:
        node.update_status(key, removed_at=now_ms(), last_good=None, snapshot=None, drill=None)
    elif (newest.sequence, newest.time) < (removed.sequence, removed.time):
        node.update_status(key, removed_at=now_ms(), **_as_newest(newest))


@contextlib.contextmanager
def working_on(node: Node, key: str, *, wait: bool) -> Iterator[Path]:
    """Lock a volume for a continuous backup, and yield an empty directory. Raises BlockingIOError unless `wait`."""
    with node.locked(key, wait=wait) as directory, _work_directory(node, key, directory, wait=wait) as work:
        yield work


@contextlib.contextmanager
def _work_directory(node: Node, key: str, directory: Path, *, wait: bool) -> Iterator[Path]:
    work = directory / "work"
    try:
        remove_tree(work)
        work.mkdir()
        with node.volume(key).locked(wait=wait, purpose="the backup"):
            yield work
    finally:
        remove_tree(work)


def describe(node: Node, target: Target) -> SnapshotFacts:
    """Return what any snapshot of a volume records about it. Raises ManorError, OSError."""
    key = target.key
    status = node.status(key)
    config = node.config()
    pin = target.schedule.all_pins.get(key)
    if pin is not None:
        require_current(target.path, pin.oldest_copy)
    if not target.path.exists():
        remedy = "start a service that mounts it, or see `manor volumes`"
        raise BackupFailed("other", f"the volume has no directory on its node; {remedy}")
    top = target.path.stat()
    deployed = logins.deployed_logins(target, config.repository.key)
    return SnapshotFacts(
        id="",
        time=0,
        volume=key,
        node=node.name,
        cluster=config.cluster,
        method="",
        owner=(top.st_uid, top.st_gid, stat.S_IMODE(top.st_mode)),
        since=status.since,
        restored=status.restored or (pin is not None and pin.restored),
        volume_id="" if pin is None else pin.id,
        generation=0 if pin is None else pin.generation,
        origin=0 if pin is None else pin.origin,
        earlier_origins=() if pin is None else pin.earlier_origins,
        mount=None if pin is None else pin.mount,
        size=Volume(target.path).size(),
        release=release_of_data(target.schedule, key),
        logins=deployed.digest,
        login=deployed.superuser,
        copy_of=target.schedule.quiet_source(target.sandbox) or UNSET,
    )


def _take(node: Node, key: str, work: Path, set_id: str) -> BackupSnapshot:
    """Store each of the volume's captures, and return the snapshot that a restore uses."""
    target = node.target(key)
    restic = node.restic()
    described = describe(node, target)
    place = target.path.resolve()
    is_repository_damaged = damage.prepare_backup(node, key)
    sequence = max((earlier.sequence for earlier in restic.snapshots(key)), default=0)
    if shutil.disk_usage(work).free < (described.size or 0) + paused_copy.FREE_BYTES_MIN:
        end_drills(node, f"the backup of {key}")
    with contextlib.ExitStack() as undo:
        for capture in methods.captures(target, work):
            sequence += 1
            facts = described.facts(time=now_ms(), sequence=sequence, method=capture.method)
            snapshot: ScheduledBackup = FileBackup(**facts, set_id=set_id, spare=capture.spare)
            if capture.stream is not None:
                tables = has_tables(target, target.path)
                snapshot = DumpBackup(
                    **facts, set_id=set_id, spare=capture.spare, service=capture.service, has_tables=tables
                )
            snapshot_id = store(node, target, snapshot, capture, work, place=place, reads_all=is_repository_damaged)
            snapshot = replace(snapshot, id=snapshot_id)
            if snapshot.is_spare:
                undo.callback(_forget_spare, restic, snapshot_id)
        if is_repository_damaged:
            damage.require_readable(node, key, snapshot.id)
        undo.pop_all()
    return snapshot


def _forget_spare(restic: Restic, snapshot_id: str) -> None:
    """Forget the spare of a failed backup, which restic would take for the latest one."""
    # An error here is ignored, because the backup's own failure is reported.
    with contextlib.suppress(BackupFailed):
        restic.run_unlocking(["forget", snapshot_id])


def store(
    node: Node,
    target: Target,
    snapshot: BackupSnapshot,
    capture: Capture,
    work: Path,
    *,
    tag: str = BACKUP_TAG,
    place: Path | None = None,
    reads_all: bool = False,
    time: int | None = None,
) -> str:
    """Upload a capture, and return its id.

    `place` is where the volume's path led when the backup began. `time` dates content that is no longer the volume's.
    """
    restic = node.restic()
    place = place or target.path.resolve()
    tags = tags_of(replace(snapshot, has_plain_files=capture.has_plain_files).record(), tag)
    words = ["backup", "--json", "--quiet", f"--host={snapshot.node}", f"--tag={','.join(tags)}"]
    if time is not None:
        words.append(f"--time={datetime.fromtimestamp(time / 1000, UTC):%Y-%m-%d %H:%M:%S.%f}")
    if reads_all:
        words.append("--force")
    if capture.stream is not None:
        output = restic.run_unlocking([*words, "--stdin", "--stdin-filename=dump"], stream=capture.stream)
    else:
        output = _store_files(restic, words, capture, capture.source or target.path, work)
    messages = [json.loads(line) for line in output.decode(errors="replace").split("\n") if line.startswith("{")]
    summary: dict[str, Any] = next((message for message in messages if message.get("snapshot_id")), {})
    if not summary:
        raise BackupFailed("other", "restic did not report a snapshot")
    unread = (str(message.get("item")) for message in messages if message.get("message_type") == "error")
    # The files of a detached volume would look as if they had been deleted.
    if target.path.resolve() != place:
        problem = "the volume was detached during the backup"
    elif path := next((path for path in unread if _is_unreadable(target.path, work, path)), None):
        problem = f"cannot read {path}"
    else:
        return str(summary["snapshot_id"])
    restic.run_unlocking(["forget", summary["snapshot_id"]])
    raise BackupFailed("method", problem)


def _store_files(restic: Restic, words: list[str], capture: Capture, volume: Path, work: Path) -> bytes:
    files = work / "files"
    excludes = [f"--exclude={literal_pattern(str(files / path))}" for path in capture.excludes]
    paths = ["files", "copies"] if (work / "copies").exists() else ["files"]
    return restic.run_unlocking([*words, *excludes, *paths], prepare=lambda: mount_privately(volume, work))


def _is_unreadable(volume: Path, work: Path, item: str) -> bool:
    """Return whether a file that restic has skipped is damaged, rather than deleted or replaced meanwhile."""
    path = os.path.relpath(work / item, work / "files")
    try:
        descriptor = open_beneath_no_symlinks(volume, path, os.O_RDONLY | os.O_NONBLOCK)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, descriptor)
            while stat.S_ISREG(os.fstat(descriptor).st_mode) and os.read(descriptor, 1 << 20):
                pass
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def apply_retention(node: Node, key: str) -> bool:
    """Forget a volume's expired snapshots, and return whether there were any. Raises ManorError."""
    config = node.config()
    restic = node.restic()
    status = node.status(key)
    # These ids are compared as prefixes, because restic 0.14 abbreviates them.
    protected = tuple(filter(None, (status.snapshot, status.verified)))
    unwanted = history.expired_in_sets(restic.snapshots(), key, config.cluster, node.schedule().all_pins, config.keep)
    expired = sorted(id for id in unwanted if not id.startswith(protected))
    if expired:
        restic.run_unlocking(["forget", *expired])
    return bool(expired)
