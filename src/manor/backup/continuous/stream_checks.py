"""Check that a stream still restores its volume as that is now. The streamer does so whenever it takes in WAL."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from manor.backup import dumps
from manor.backup.continuous import unlogged_files, wal_files
from manor.backup.continuous.spool import Spool
from manor.backup.continuous.unlogged_files import UnloggedFiles
from manor.backup.model import Target
from manor.volumes.pin import VolumePin

_UNSENT_SETTINGS_MAX: Final = 4  # a file that changes all the time must not fill the repository with snapshots


def is_of_copy(spool: Spool, target: Target, pin: VolumePin) -> bool:
    """Return whether the volume still has the content that a spool's WAL belongs to."""
    stream = spool.stream
    try:
        control = wal_files.read_control(target.path, stream.directory)
        inode = target.path.stat().st_ino
    except (FileNotFoundError, NotADirectoryError):
        return False
    found = pin.id, pin.generation, inode, str(control.system_id), control.timeline
    is_same = found == (stream.volume_id, stream.generation, spool.inode, stream.system_id, stream.timeline)
    return is_same and control.has_full_page_writes


def follow_unlogged_files(spool: Spool, target: Target) -> bool:
    """Save the settings if they have changed. Return False if the volume has anything else that the stream lacks."""
    directory = spool.stream.directory
    found = unlogged_files.survey(target.path, directory)
    known = spool.unlogged or UnloggedFiles(tablespaces=found.tablespaces)
    if found.tablespaces != known.tablespaces or dumps.file_beside(target.path, directory) is not None:
        return False
    if found != known and len(spool.unsent_settings()) < _UNSENT_SETTINGS_MAX:
        since = unlogged_files.save_settings(target.path, directory, known, found, spool.settings_directory)
        if since is not None:
            spool.unlogged = found
            spool.piece = replace(spool.piece, settings_at=since)
    return True
