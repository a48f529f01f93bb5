"""Released names of `manor.backup` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.backup import dumps
from manor.backup.choice.newest import Choice, find_newest
from manor.backup.continuous.file_changes import ListedFile, SnapshotFiles
from manor.backup.continuous.later_files import apply_later_files
from manor.backup.history import trace
from manor.backup.inside import Ended
from manor.backup.loader import first_error
from manor.backup.methods import capture_files
from manor.backup.model import BackupFailed, BackupSnapshot, Capture, LaterFiles, PublishedPoint, Target
from manor.backup.node import Node
from manor.backup.restic import Restic
from manor.backup.restore_points import POINT_TAG, points_among
from manor.compatibility.retired.databases import Server
from manor.databases.redis import REDIS
from manor.volumes.pin import VolumePin

PROGRAMS: Final = REDIS.programs


def require_loaded(server: Server, ended: Ended) -> None:
    """Raise BackupFailed unless the whole dump went in."""
    ended.require_success(f"the client of {server.name}")
    if (error := first_error(ended.errors.splitlines())) is not None:
        raise BackupFailed("method", f"the client of {server.name} failed {error}")


def capture(target: Target, work: Path) -> Capture:
    """Return the capture by the declared `command`, or else by manor's own method."""
    return dumps.by_declared_command(target) or capture_files(target, work)


def list_points(node: Node) -> list[PublishedPoint]:
    """Return the restore points of all volumes and clusters. Raises ManorError."""
    return points_among(node.restic().tagged(POINT_TAG))


def choose(
    snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, at: int | None, now: int
) -> Choice:
    """Return the newest backup, or the newest up to `at`. Raises UnclearChoice."""
    return find_newest(trace(snapshots, cluster, pin, now), cluster, pin, at, now)


def moment_of(snapshot: BackupSnapshot) -> int:
    return snapshot.reaches


def add_later_files(restic: Restic, later: LaterFiles, data: Path, scratch: Path) -> None:
    """Add the files of a snapshot that are known to be from before a moment. Raises BackupFailed, OSError."""
    unknown = SnapshotFiles(restic, "")
    unknown.top = ListedFile(type="dir", children=[])
    apply_later_files(restic, unknown, later, data, scratch)
