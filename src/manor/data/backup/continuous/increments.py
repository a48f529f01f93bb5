"""Back up a volume that has no stream, if it has changed."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import os
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.data.backup import methods, take
from manor.data.backup.continuous.repository import INCREMENT_TAG
from manor.data.backup.databases import find_memory_server
from manor.data.backup.model import BackupFailed, Target
from manor.data.backup.node import Node, now_ms
from manor.data.backup.paused_copy import CannotCopy, is_settled
from manor.data.backup.sets import FILES
from manor.data.backup.snapshots import IncrementBackup, SnapshotRecord
from manor.host.databases.survey import find_servers
from manor.host.journal import log
from manor.host.kernel.files import remove_tree, write_whole
from manor.host.volumes.replaced import replaced_contents
from manor.model.backup_status import UNSAFE
from manor.model.volumes.pin import VolumePin

# This leaves a minute for the backup itself, so that there is an increment every five minutes.
EVERY_S: Final = 240.0
# The pause between increments is at least this many times as long as the last one took.
_REST_FACTOR: Final = 10
_OVERDUE_AFTER_RESTS: Final = 3
_STATE_FILE: Final = "increment.json"


class Increment(msgspec.Struct, frozen=True, kw_only=True):
    """The result of looking at a volume."""

    # This is None if the volume gets no increments.
    protected_until: int | None = None
    rest_s: float = EVERY_S
    obstacle: str = ""
    # This is the number of the increment that holds the protected state.
    sequence: int = 0
    # This is true if a new increment was taken, whose files may have changed while they were read.
    has_stored_files: bool = False


class _State(msgspec.Struct, frozen=True, kw_only=True):
    fingerprint: str = ""
    sequence: int = 0
    checked_at: int = 0
    rest_s: float = EVERY_S
    # These are the last increment, without its id and time, and the inode of the directory that it saved.
    last: SnapshotRecord | None = None
    inode: int = 0

    def gap_until(self, time: int) -> int:
        """Return the `gap_since` of an increment at this time."""
        return self.checked_at if time - self.checked_at > _OVERDUE_AFTER_RESTS * 1000 * self.rest_s else 0


def back_up_changes(
    node: Node, key: str, *, is_streamable: bool, is_last: bool = False, is_lost: bool = False
) -> Increment:
    """Take an increment unless the last one is still current. `is_streamable`: leave PostgreSQL to its stream.

    A volume's last increment is taken even so, to tell a restore that nothing later is missing. So is one that replaces
    an increment that `is_lost`.
    The last waits for a running backup or restore, at which others raise BlockingIOError. Raises ManorError, OSError.
    """
    began_at = time.monotonic()
    now = now_ms()
    file = node.directory_of(key) / _STATE_FILE
    with take.working_on(node, key, wait=is_last) as work:
        target = node.target(key)
        if is_streamable and any(engine.stream for engine in find_servers(target.path).values()):
            return Increment()
        state = _read_state(file)
        pin = target.schedule.all_pins.get(key)
        if pin is not None and state.last is not None and state.last.generation < pin.generation:
            state = _back_up_replaced(node, target, pin, state, work)
            write_whole(file, msgspec.json.encode(state))
        if (in_memory := find_memory_server(target)) is not None:
            in_memory.save(target, only_changes=True)
        fingerprint = _fingerprint(node, target, pin)
        method = ""
        if is_last or is_lost or fingerprint != state.fingerprint or not fingerprint:
            # The number survives the loss of the state, and a clock that is set back.
            sequence = max(state.sequence + 1, now)
            snapshot = IncrementBackup(
                **take.describe(node, target).facts(sequence=sequence), gap_since=state.gap_until(now)
            )
            inode = target.path.stat().st_ino
            state = _State(fingerprint=fingerprint, sequence=sequence, last=snapshot.record(), inode=inode)
            try:
                method = _store(node, target, snapshot, work)
            except CannotCopy as error:
                return Increment(rest_s=_rest_after(began_at), obstacle=error.reason)
        rest_s = _rest_after(began_at)
        write_whole(file, msgspec.json.encode(replace(state, checked_at=now_ms(), rest_s=rest_s)))
    return Increment(protected_until=now, rest_s=rest_s, sequence=state.sequence, has_stored_files=method == FILES)


def _rest_after(began_at: float) -> float:
    return max(EVERY_S, _REST_FACTOR * (time.monotonic() - began_at))


def _back_up_replaced(node: Node, target: Target, pin: VolumePin, state: _State, work: Path) -> _State:
    """Take a last increment of the content that a restore or load has set aside, dated just before that.

    Taking it before the swap would keep the services down, and could fail the restore.
    """
    assert state.last is not None
    kept = replaced_contents(target.path)
    replaced = next((path for path in kept if path.stat().st_ino == state.inode), None)
    has_stayed = all(arrival.generation <= state.last.generation for arrival in pin.arrivals)
    if replaced is None or not has_stayed or pin.id != state.last.volume_id:
        return replace(state, last=None)
    # A node swaps after the generation has begun, and another swap may have followed.
    swaps = [content.generation - 1 for content in pin.kept if content.directory == replaced.name]
    ended_at = min(pin.began_at - 1, kept[replaced], *swaps)
    snapshot = IncrementBackup(**state.last.facts(sequence=state.sequence + 1), gap_since=state.gap_until(ended_at))
    try:
        _store(node, dataclasses.replace(target, path=replaced), snapshot, work, ended_at)
    except BackupFailed as error:
        # A retry can help after a failure of the repository, but not if the content itself is the cause.
        if error.cause != "method":
            raise
        log.warning("%s: %s is not backed up: %s", snapshot.volume, replaced, error)
    remove_tree(work)
    work.mkdir()
    return replace(state, sequence=snapshot.sequence, last=None)


def _store(node: Node, target: Target, snapshot: IncrementBackup, work: Path, time: int | None = None) -> str:
    """Return the method."""
    capture = methods.capture_files(target, work, is_saved=True)
    if capture.stream is not None or capture.method == UNSAFE:
        raise CannotCopy("method", "its database is too large or too busy for a short pause")
    take.store(node, target, replace(snapshot, method=capture.method), capture, work, tag=INCREMENT_TAG, time=time)
    return capture.method


def _read_state(file: Path) -> _State:
    try:
        return msgspec.json.decode(file.read_bytes(), type=_State)
    except (FileNotFoundError, msgspec.MsgspecError):
        return _State()


def _fingerprint(node: Node, target: Target, pin: VolumePin | None) -> str:
    """Return a digest that changes with any file, the generation or the repository.

    It is empty if a file has just changed, because another change might leave its time as it is.
    """
    config = node.config()
    digest = hashlib.blake2b(repr((config.repository_identity, config.cluster, pin and pin.generation)).encode())
    now_ns = time.time_ns()
    for directory, subdirectories, names, descriptor in os.fwalk(target.path):
        subdirectories.sort()
        # SQLite's readers write to the index of its WAL.
        for name in sorted(name for name in (*subdirectories, *names) if not name.endswith("-shm")):
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(name, dir_fd=descriptor)
                if not is_settled(status.st_ctime_ns, now_ns):
                    return ""
                digest.update(os.fsencode(f"{directory}/{name}\0{status.st_size} {status.st_ctime_ns}\0"))
    return digest.hexdigest()
