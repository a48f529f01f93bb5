"""Bring a downloaded backup of files up to a moment, from the volume's next backup; see `file_changes.py`.

That one alone would not do: it has what happened after the moment, which may be the very mistake to undo.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from manor.data.backup.continuous.file_changes import TOP, Change, Comparison, ListedFile, SnapshotFiles
from manor.data.backup.continuous.wal_files import opened_directory
from manor.data.backup.history import format_moment
from manor.data.backup.model import BackupFailed
from manor.data.backup.node import now_ms
from manor.data.backup.restic import Restic, literal_pattern
from manor.data.backup.snapshot_trees import permissions
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles, LaterFiles
from manor.data.backup.sparse_files import dig_holes
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.host.kernel.files import remove_tree

# A pattern has up to 4 KiB, and a command line holds 2 MiB.
_PATTERNS_AT_ONCE: Final = 400
_PATTERN_RUNS_MAX: Final = 5
# Smaller files are not made sparse, because each one costs a process.
_SPARSE_BYTES_MIN: Final = 1 << 20


def last_change(restic: Restic, snapshot: BackupSnapshot) -> int:
    """Return when the newest change in a snapshot was made. Its own time is when restic began. Raises BackupFailed."""
    latest = snapshot.later_files.snapshot_time if isinstance(snapshot, CompletedFiles) else now_ms()
    return SnapshotFiles(restic, snapshot.id).last_change(latest)


def bring_to_moment(restic: Restic, snapshot: CompletedFiles, data: Path, scratch: Path, kept: Collection[str]) -> None:
    """Apply the `later_files` of a snapshot that was downloaded to `data`. Raises BackupFailed, OSError.

    The paths in `kept` stay as they are, because a database must not get a log of another time.
    """
    later = snapshot.later_files
    earlier = SnapshotFiles(restic, snapshot.id)
    if (changed_at := earlier.last_change(later.snapshot_time)) > later.moment:
        cause = f"the backup {snapshot.id[:8]} was still being taken at that moment, and has later changes"
        raise BackupFailed("method", f"{cause}; use `--at {format_moment(changed_at)}`, or an earlier time")
    apply_later_files(restic, earlier, later, data, scratch, kept)


def apply_later_files(
    restic: Restic, earlier: SnapshotFiles, later: LaterFiles, data: Path, scratch: Path, kept: Collection[str] = ()
) -> None:
    following = SnapshotFiles(restic, later.snapshot)
    witnesses = {"": None, later.snapshot: following}
    witness = witnesses.get(later.witness, SnapshotFiles(restic, later.witness))
    changes = Comparison(earlier=earlier, later=following, witness=witness, moment=later.moment).changes()
    changes = [change for change in changes if str(change.path.relative_to(TOP)) not in kept]
    # Outdated files are removed first, to free their space.
    for change in changes:
        _make_way(change, data)
    files = {change.path: change.file for change in changes if change.file and change.file.type != "dir"}
    for includes in _includes(list(files), sum(1 for _ in following.top.walk())):
        words = ["restore", "--no-lock", f"--target={scratch}", *includes, "--", later.snapshot]
        restic.run(words, within_s=TRANSFER_WITHIN_S)
    for path, file in files.items():
        _move_in(path, file, scratch, data)
    for change in changes:
        if change.file is not None and change.file.type == "dir":
            _set_attributes(change.path, change.file, scratch, data)


def _includes(paths: Sequence[PurePosixPath], total: int) -> Iterator[list[str]]:
    """Yield the options of each download. restic tries every pattern on every name, so many cost more than none."""
    if len(paths) > max(_PATTERN_RUNS_MAX * _PATTERNS_AT_ONCE, total // 10):
        yield []
        return
    for first in range(0, len(paths), _PATTERNS_AT_ONCE):
        yield [f"--include={literal_pattern(f'/{path}')}" for path in paths[first : first + _PATTERNS_AT_ONCE]]


def _make_way(change: Change, data: Path) -> None:
    """Delete what a change replaces, and create a new directory."""
    if change.path == TOP:
        return
    name = change.path.name
    is_directory = change.file is not None and change.file.type == "dir"
    with opened_directory(data, change.path.parent.relative_to(TOP)) as parent:
        with contextlib.suppress(FileNotFoundError):
            if is_directory and stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode):
                return
        remove_tree(name, dir_fd=parent)
        if is_directory:
            os.mkdir(name, dir_fd=parent)


def _move_in(path: PurePosixPath, file: ListedFile, scratch: Path, data: Path) -> None:
    with (
        contextlib.suppress(FileNotFoundError),
        opened_directory(scratch, path.parent) as source,
        opened_directory(data, path.parent.relative_to(TOP)) as target,
    ):
        if file.type != "file" or os.lstat(path.name, dir_fd=source).st_size == file.size:
            if file.size >= _SPARSE_BYTES_MIN:
                dig_holes(path.name, source)
            return os.rename(path.name, path.name, src_dir_fd=source, dst_dir_fd=target)
    raise BackupFailed("other", f"restic has not restored {str(path.relative_to(TOP))!a}; repeat the command")


def _set_attributes(path: PurePosixPath, directory: ListedFile, scratch: Path, data: Path) -> None:
    with opened_directory(data, path.relative_to(TOP)) as target:
        os.fchown(target, directory.uid, directory.gid)
        # Only a directory with downloaded files has them, and not every file system does.
        with contextlib.suppress(OSError), opened_directory(scratch, path) as source:
            for name in os.listxattr(source):
                os.setxattr(target, name, os.getxattr(source, name))
        os.fchmod(target, permissions(directory.mode))
