"""Check that a stream still restores its volume as that is now. The streamer does so whenever it takes in WAL."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.data.backup import dumps
from manor.data.backup.continuous import unlogged_files, wal_files
from manor.data.backup.continuous.model import Stream
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.continuous.unlogged_files import UnloggedFiles
from manor.data.backup.model import Target
from manor.model.volumes.pin import VolumePin

_UNSENT_SETTINGS_MAX: Final = 4  # a file that changes all the time must not fill the repository with snapshots


def read_own_control(stream: Stream, volume: Path, pin: VolumePin) -> wal_files.Control | None:
    """Return `pg_control` if the volume has the database and timeline of a stream."""
    if (pin.id, pin.generation) != (stream.volume_id, stream.generation):
        return None
    try:
        control = wal_files.read_control(volume, stream.directory)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return control if (str(control.system_id), control.timeline) == (stream.system_id, stream.timeline) else None


def is_of_copy(spool: Spool, target: Target, pin: VolumePin) -> bool:
    """Return whether the volume still has the content that a spool's WAL belongs to."""
    control = read_own_control(spool.stream, target.path, pin)
    return control is not None and control.has_full_page_writes and target.path.stat().st_ino == spool.inode


def has_same_layout(spool: Spool, target: Target, found: UnloggedFiles) -> bool:
    """Return whether the volume has got no tablespace, and nothing beside its database."""
    known = spool.unlogged or found
    return found.tablespaces == known.tablespaces and dumps.file_beside(target.path, spool.stream.directory) is None


def keep_settings(spool: Spool, target: Target, found: UnloggedFiles) -> None:
    """Save the settings if they have changed. While that has to wait, the stream says since when it lacks them."""
    known = spool.unlogged or UnloggedFiles(tablespaces=found.tablespaces)
    if found == known:
        spool.piece = replace(spool.piece, settings_until=None)
        return
    if spool.piece.settings_until is None:
        spool.piece = replace(spool.piece, settings_until=spool.piece.until)
    if len(spool.unsent_settings()) < _UNSENT_SETTINGS_MAX:
        copy = spool.settings_directory / "unfinished"
        since = unlogged_files.copy_settings(target.path, spool.stream.directory, known, found, copy)
        if since is not None:
            spool.add_settings(copy, since, found)
