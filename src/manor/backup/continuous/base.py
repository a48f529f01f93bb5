"""Take a base: the files of a running database, which its stream makes consistent.

`pg_control` is saved first, so a replay begins at a checkpoint from before any file was read. Full-page writes then
replace each page that changed meanwhile. That is how PostgreSQL's own base backups work, but needs no login.
"""

from __future__ import annotations

import os
from pathlib import Path

from msgspec.structs import replace

from manor.backup import take
from manor.backup.continuous import wal_files
from manor.backup.continuous.model import BASE, Base, Stream
from manor.backup.continuous.repository import BASE_TAG
from manor.backup.model import BackupFailed, Capture, Target
from manor.backup.node import Node, now_ms


def take_base(node: Node, stream: Stream) -> Base:
    """Raises ManorError, OSError, and BlockingIOError if a backup or restore of the volume is running."""
    with take.working_on(node, stream.volume, wait=False) as work:
        target = node.target(stream.volume)
        snapshot = replace(take.describe(node, target), method=BASE)
        control = wal_files.read_control(target.path, stream.directory)
        if snapshot.generation != stream.generation or not control.is_in_production:
            raise BackupFailed("method", "the database has stopped or was replaced")
        _save_control(target, stream, control, work)
        left_out = ("global/pg_control", "pg_wal", "postmaster.pid")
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
