"""Take a base: the files of a running database, which its stream makes consistent.

`pg_control` is saved first, so a replay begins at a checkpoint from before any file was read. Full-page writes then
replace each page that changed meanwhile. That is how PostgreSQL's own base backups work, but needs no login.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.data.backup import take
from manor.data.backup.continuous import wal_files
from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.continuous.model import Base, Stream
from manor.data.backup.continuous.replication_slots import leave_out_slots
from manor.data.backup.continuous.repository import BASE_TAG
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.drill_lock import find_request
from manor.data.backup.model import BackupFailed, Capture, Target, has_passed
from manor.data.backup.node import Node, now_ms
from manor.data.backup.pending_swap import is_being_replaced
from manor.data.backup.snapshots import BASE, BaseBackup

# `manor backup now` requests a new base by creating this file in the volume's private directory.
NEW_BASE_FILE: Final = "new-base"
_BASE_EVERY_MS: Final = 86_400_000
_RETRY_AFTER_S: Final = 60.0


class BaseTaker:
    """Takes a stream's bases in a child process: at its beginning, each day, and on request. Methods raise OSError."""

    def __init__(self, node: Node, key: str) -> None:
        self._node = node
        self._key = key
        self._request = node.directory_of(key) / NEW_BASE_FILE
        self._job = Job(Outcome[Base])

    @property
    def is_running(self) -> bool:
        return self._job.is_running

    def collect(self, spool: Spool) -> Outcome[Base]:
        """Add a base that has just ended to its stream, and return that outcome; otherwise an empty one."""
        if (outcome := self._job.collect()) is None:
            return Outcome()
        self._job.wait_for(0 if outcome.failure is None else _RETRY_AFTER_S)
        if outcome.result is not None:
            self._request.unlink(missing_ok=True)
            spool.piece = replace(spool.piece, bases=self._recent_bases(spool.piece.bases, outcome.result))
        return outcome

    def tick(self, spool: Spool, *, is_receiving: bool) -> None:
        """Start a base if one is due, or give way to a restore."""
        if self._job.is_running and find_request(self._node, self._key) is not None:
            self._job.cancel()
        last = spool.piece.bases[-1] if spool.piece.bases else None
        is_due = last is None or (has_passed(_BASE_EVERY_MS, last.time, now_ms()) and spool.piece.end > last.end)
        is_wanted = (is_due or self._request.exists()) and is_receiving
        if is_wanted and self._job.is_due and not is_being_replaced(self._node, self._key):
            self._job.start(partial(take_base, self._node, spool.stream))

    def reset(self) -> None:
        """Stop for a stream that has ended, and be ready for the next."""
        self._job.cancel()
        self._job.wait_for(0)

    def _recent_bases(self, bases: Sequence[Base], new: Base) -> tuple[Base, ...]:
        """Return the bases that the window needs, which includes the last one before it."""
        horizon = new.time - int(1000 * (self._node.config().window_s or 0)) - _BASE_EVERY_MS
        first = max((index for index, base in enumerate(bases) if base.time <= horizon), default=0)
        return *bases[first:], new


def take_base(node: Node, stream: Stream) -> Base:
    """Raises ManorError, OSError, and BlockingIOError if a backup or restore of the volume is running."""
    with take.working_on(node, stream.volume, wait=False) as work:
        target = node.target(stream.volume)
        snapshot = BaseBackup(**take.describe(node, target).facts(method=BASE))
        control = wal_files.read_control(target.path, stream.directory)
        if snapshot.generation != stream.generation or not control.is_in_production:
            raise BackupFailed("method", "the database has stopped or was replaced")
        _save_control(target, stream, control, work)
        slots = leave_out_slots(target.path, stream.directory, work / "copies")
        left_out = ("global/pg_control", "pg_wal", "postmaster.pid", *slots)
        capture = Capture(BASE, excludes=[os.path.normpath(f"{stream.directory}/{name}") for name in left_out])
        # Two writes can leave a file with the same times, so restic must not skip any.
        snapshot_id = take.store(node, target, snapshot, capture, work, tag=BASE_TAG, reads_all=True)
        end = wal_files.server_end(target.path, stream, control.checkpoint)
    return Base(id=snapshot_id[:8], redo=control.redo, end=end, time=now_ms())


def _save_control(target: Target, stream: Stream, control: wal_files.Control, work: Path) -> None:
    name = f"{stream.directory}/global/pg_control"
    with wal_files.opened(target.path, name) as file:
        status = os.fstat(file)
    copy = work / "copies" / name
    copy.parent.mkdir(parents=True)
    copy.write_bytes(control.content)
    os.chown(copy, status.st_uid, status.st_gid)
    copy.chmod(status.st_mode & 0o777)
