"""Tell a restored database's first stream where it came from, so that its moments need not wait for a base.

The restore leaves a note on the node. Functions raise OSError.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.backup.continuous import unlogged_files, wal_files
from manor.backup.continuous.model import Fork, Stream, segment_name
from manor.backup.continuous.unlogged_files import UnloggedFiles
from manor.backup.journal import logging_errors
from manor.backup.model import BackupSnapshot, Replay, Restored, Target
from manor.backup.node import now_ms
from manor.backup.timelines import DataDirectory
from manor.kernel.files import write_whole
from manor.volumes.pin import VolumePin
from manor.volumes.replaced import replaced_contents

_NOTE_FILE: Final = "fork.json"  # in a volume's private directory
_RECORD_BYTES: Final = 64  # of a checkpoint record, which has its checksum and time there


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    fork: Fork
    record: bytes  # the beginning of the fork's checkpoint, which no other history has
    unlogged: UnloggedFiles  # as they were staged


@contextlib.contextmanager
def noting_fork(private: Path, snapshot: BackupSnapshot, restored: Restored) -> Iterator[None]:
    """Record where a staged database has left the stream that it is restored from, if it does so in the block.

    A restore that itself crosses a fork gets no note, so no moment needs more than two streams.
    """
    replay = snapshot.replay
    if replay is None or replay.parent is not None or restored.recovery is None:
        yield
        return
    staged = DataDirectory(restored.data, restored.recovery.directory)
    base_timeline = staged.control.timeline
    yield
    with logging_errors("the moments before the next base will be a gap"):
        if staged.control.timeline != base_timeline and staged.has_settings:
            write_whole(private / _NOTE_FILE, msgspec.json.encode(_describe(staged, snapshot.id, replay)))


def _describe(staged: DataDirectory, base: str, replay: Replay) -> _Note:
    control = staged.control
    fork = Fork(
        stream=replay.stream,
        base=base,
        settings=replay.settings,
        position=staged.fork_position(),
        checkpoint=control.checkpoint,
        staged_at=now_ms(),
    )
    unlogged = unlogged_files.survey(staged.volume, staged.path)
    return _Note(fork=fork, record=_read_record(staged, control.checkpoint), unlogged=unlogged)


def _read_record(directory: DataDirectory, position: int) -> bytes:
    """Return the WAL at a position of the present timeline. Raises FileNotFoundError if that is gone."""
    control = directory.control
    if (sizes := wal_files.read_sizes(directory.volume, directory.path, control)) is None:
        raise FileNotFoundError("the database has no WAL")
    segment_bytes, _ = sizes
    name = segment_name(control.timeline, position, segment_bytes)
    with wal_files.opened(directory.volume, f"{directory.path}/pg_wal/{name}") as file:
        return os.pread(file, _RECORD_BYTES, position % segment_bytes)


def take_fork(
    private: Path, target: Target, pin: VolumePin, stream: Stream, found: UnloggedFiles
) -> tuple[Fork | None, UnloggedFiles]:
    """Return the fork at which a new stream can begin, and the unlogged files as they were there, or else `found`.

    It deletes the note, because whatever ends that stream may lie between the fork and the next one.
    """
    file = private / _NOTE_FILE
    try:
        note = msgspec.json.decode(file.read_bytes(), type=_Note)
        record = _read_record(DataDirectory(target.path, stream.directory), note.fork.checkpoint)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None, found
    if record != note.record or not wal_files.has_segment(target.path, stream, note.fork.position):
        return None, found  # the swap may be yet to come
    file.unlink()
    swapped_at = max((pin.began_at, note.fork.staged_at, *replaced_contents(target.path).values()))
    return replace(note.fork, time=swapped_at, release=pin.fill.release if pin.fill else ""), note.unlogged
