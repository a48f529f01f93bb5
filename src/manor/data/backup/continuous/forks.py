"""Tell a restored database's first stream where it came from, so that its moments need not wait for a base.

The restore leaves a note on the node. Functions raise OSError.

The base that the restore used serves the new stream if the restore was to a moment of the same volume, a deployed
service replayed the WAL before the swap, and that moment did not itself depend on an earlier stream's base. Otherwise
the moments until the end of the next base are a gap.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.data.backup.continuous import unlogged_files, wal_files
from manor.data.backup.continuous.model import Fork, Stream, segment_name
from manor.data.backup.continuous.unlogged_files import UnloggedFiles
from manor.data.backup.model import Target
from manor.host.kernel.files import write_whole
from manor.host.volumes.replaced import replaced_contents
from manor.model.volumes.pin import VolumePin

_NOTE_FILE: Final = "fork.json"  # in a volume's private directory
_RECORD_BYTES: Final = 64  # of a checkpoint record, which has its checksum and time there


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    fork: Fork
    record: bytes  # the beginning of the fork's checkpoint, which no other history has
    unlogged: UnloggedFiles  # as they were staged


def note_fork(private: Path, volume: Path, directory: str, fork: Fork) -> None:
    """Record the fork of a staged database."""
    record = _read_record(volume, directory, fork.checkpoint)
    note = _Note(fork=fork, record=record, unlogged=unlogged_files.survey(volume, directory))
    write_whole(private / _NOTE_FILE, msgspec.json.encode(note))


def _read_record(volume: Path, directory: str, position: int) -> bytes:
    """Return the WAL at a position of the present timeline. Raises FileNotFoundError if that is gone."""
    control = wal_files.read_control(volume, directory)
    if (sizes := wal_files.read_sizes(volume, directory, control)) is None:
        raise FileNotFoundError("the database has no WAL")
    segment_bytes, _ = sizes
    name = segment_name(control.timeline, position, segment_bytes)
    with wal_files.opened(volume, f"{directory}/pg_wal/{name}") as file:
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
        record = _read_record(target.path, stream.directory, note.fork.checkpoint)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None, found
    if record != note.record or not wal_files.has_segment(target.path, stream, note.fork.position):
        return None, found  # the swap may be yet to come
    file.unlink()
    swapped_at = max((pin.began_at, note.fork.staged_at, *replaced_contents(target.path).values()))
    return replace(note.fork, time=swapped_at, release=pin.fill.release if pin.fill else ""), note.unlogged
