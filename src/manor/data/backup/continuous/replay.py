"""Complete a downloaded base with the WAL up to a moment."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from manor.data.backup.continuous import wal_files
from manor.data.backup.continuous.model import Piece, Stream, unbroken_run
from manor.data.backup.continuous.repository import WAL_DIRECTORY, list_continuous
from manor.data.backup.continuous.wal_files import opened_directory
from manor.data.backup.continuous.wal_records import find_cut
from manor.data.backup.model import BackupFailed, Recovery
from manor.data.backup.restic import Restic
from manor.data.backup.snapshots import Replay
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.host.kernel.files import remove_tree

OTHER_BACKUP_REMEDY: Final = "choose an earlier moment with --at, or a scheduled backup with --snapshot"


@dataclass(frozen=True, slots=True)
class FetchedWal:
    """Segments that end where the replay is to end."""

    directory: Path
    stream: Stream
    recovery: Recovery


def _needed_pieces(restic: Restic, replay: Replay) -> list[Piece]:
    """Return the pieces that have a replay's WAL.

    They are listed again, because a later piece may have superseded the plan's. It has the same bytes at each position.
    """
    run = unbroken_run(list_continuous(restic).streams().get(replay.stream, ()), replay.redo)
    for count, piece in enumerate(run, 1):
        has_moment = replay.moment is not None and piece.until > replay.moment and piece.end >= replay.consistent
        if has_moment or 0 < replay.end <= piece.end:
            return run[:count]
    if replay.end or not run:
        raise BackupFailed("method", f"the planned WAL is no longer in the repository; {OTHER_BACKUP_REMEDY}")
    return run


def wal_bytes(restic: Restic, replay: Replay) -> int:
    """Return the most disk space that a replay's WAL takes."""
    pieces = _needed_pieces(restic, replay)
    inherited = 0 if replay.parent is None else wal_bytes(restic, replay.parent)
    return inherited + pieces[-1].end - pieces[0].start + 2 * pieces[0].stream.segment_bytes


def fetch_wal(restic: Restic, replay: Replay, scratch: Path) -> FetchedWal:
    """Download a replay's WAL, check that it is unbroken, and cut it. Raises BackupFailed, OSError."""
    wal = _fetch_stream(restic, replay, scratch / WAL_DIRECTORY, scratch)
    if replay.parent is None:
        return wal
    parent = _fetch_stream(restic, replay.parent, scratch / "parent", scratch)
    if parent.recovery.end != replay.redo:
        raise BackupFailed("method", f"the WAL does not lead to the restore before that moment; {OTHER_BACKUP_REMEDY}")
    for file in list(parent.directory.iterdir()):
        # Both streams have the earlier history files.
        if not (wal.directory / file.name).exists():
            file.rename(wal.directory / file.name)
    return replace(wal, recovery=replace(wal.recovery, timeline=wal.stream.timeline, forked_at=replay.redo))


def _fetch_stream(restic: Restic, replay: Replay, directory: Path, scratch: Path) -> FetchedWal:
    pieces = _needed_pieces(restic, replay)
    stream = pieces[0].stream
    directory.mkdir()
    for piece in pieces:
        _add_piece(restic, piece, directory, scratch / "piece")
    last = pieces[-1]
    end = min(last.end, replay.end or last.end)
    # A segment may have grown during its upload, so it can hold WAL beyond `end`.
    _keep_only(directory, stream, replay.redo, end)
    cut = find_cut(
        directory, stream, redo=replay.redo, consistent=replay.consistent, moment=replay.moment, latest=last.until
    )
    if not cut.is_at_moment and cut.unbroken_until < max(end, replay.consistent):
        place = stream.segment_name(cut.unbroken_until)
        raise BackupFailed("method", f"the WAL has a gap in the segment {place}; {OTHER_BACKUP_REMEDY}")
    _keep_only(directory, stream, replay.redo, cut.position)
    # The stream's very last record may have been read in the middle of a write.
    position = cut.position if cut.position < end else cut.last_record
    return FetchedWal(directory, stream, Recovery(directory=stream.directory, position=position, end=cut.position))


def _keep_only(directory: Path, stream: Stream, first: int, end: int) -> None:
    """Delete the segments outside two positions, and fill the last one with zeros from `end` on."""
    for segment in [file for file in directory.iterdir() if wal_files.SEGMENT_NAME.fullmatch(file.name)]:
        start = stream.position_of(segment.name)
        if stream.segment_start(first) <= start < end:
            os.truncate(segment, min(end - start, segment.stat().st_size))
            os.truncate(segment, stream.segment_bytes)
        else:
            segment.unlink()


def _add_piece(restic: Restic, piece: Piece, directory: Path, scratch: Path) -> None:
    """Download a piece with its history files. Of two copies of a segment, the longer one contains the other."""
    restic.run(["restore", "--no-lock", f"--target={scratch}", "--", piece.id], within_s=TRANSFER_WITHIN_S)
    for file in (scratch / WAL_DIRECTORY).iterdir():
        status = file.lstat()
        known = directory / file.name
        is_wal = wal_files.SEGMENT_NAME.fullmatch(file.name) or wal_files.HISTORY_NAME.fullmatch(file.name)
        if is_wal and stat.S_ISREG(status.st_mode) and (not known.exists() or known.stat().st_size < status.st_size):
            file.rename(known)
    remove_tree(scratch)


def install_wal(wal: FetchedWal, data: Path) -> None:
    """Make the segments the `pg_wal` of a downloaded base."""
    with opened_directory(data, wal.stream.directory) as top:
        with wal_files.opened(data, f"{wal.stream.directory}/global/pg_control") as control:
            status = os.fstat(control)
        # The server decides by these modes whether its group may read the files.
        file_mode = status.st_mode & 0o660
        for segment in wal.directory.iterdir():
            os.chown(segment, status.st_uid, status.st_gid)
            segment.chmod(file_mode)
        os.chown(wal.directory, status.st_uid, status.st_gid)
        wal.directory.chmod(file_mode | (file_mode & 0o440) >> 2)
        os.rename(wal.directory, "pg_wal", dst_dir_fd=top)
