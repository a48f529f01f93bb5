"""Store and list the snapshots of continuous backups. Functions raise BackupFailed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from functools import partial
from typing import Final
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import replace

from manor.data.backup.continuous.model import Listing, Piece, Settings, Stream
from manor.data.backup.restic import Listed, Restic, record_of, volume_tags
from manor.data.backup.snapshots import BaseBackup, IncrementBackup

_PIECE_TAG: Final = "manor-wal"
BASE_TAG: Final = "manor-base"
INCREMENT_TAG: Final = "manor-increment"
_SETTINGS_TAG: Final = "manor-settings"
CONTINUOUS_TAGS: Final = (_PIECE_TAG, BASE_TAG, INCREMENT_TAG, _SETTINGS_TAG)
# This directory holds the files in a snapshot of settings.
SETTINGS_DIRECTORY: Final = "settings"
# This directory holds the WAL in a piece, in a spool and in a second node's copy.
WAL_DIRECTORY: Final = "wal"


def list_continuous(restic: Restic) -> Listing:
    return continuous_among(restic.tagged(*CONTINUOUS_TAGS))


def continuous_among(snapshots: Sequence[Listed]) -> Listing:
    listing = Listing()
    for listed in snapshots:
        tags = listed.tag_values()
        # A snapshot whose tags cannot be parsed was not made by manor.
        with contextlib.suppress(KeyError, ValueError, msgspec.DecodeError):
            if _PIECE_TAG in tags:
                listing.pieces.append(replace(msgspec.json.decode(unquote(tags["piece"]), type=Piece), id=listed.id))
            elif _SETTINGS_TAG in tags:
                settings = msgspec.json.decode(unquote(tags["settings"]), type=Settings)
                listing.settings.append(replace(settings, id=listed.id))
            elif BASE_TAG in tags:
                listing.bases.append(record_of(listed).parse_as(BaseBackup))
            elif INCREMENT_TAG in tags:
                listing.increments.append(record_of(listed).parse_as(IncrementBackup))
    return listing


def store_piece(restic: Restic, piece: Piece, parent: int) -> None:
    """Upload the segments in the directory `wal` of the directory with the descriptor `parent`."""
    _store(restic, piece.stream, _PIECE_TAG, f"piece={quote(msgspec.json.encode(piece))}", parent, WAL_DIRECTORY)


def store_settings(restic: Restic, settings: Settings, parent: int) -> None:
    """Upload the directory `settings` of the directory with the descriptor `parent`."""
    description = f"settings={quote(msgspec.json.encode(settings))}"
    _store(restic, settings.stream, _SETTINGS_TAG, description, parent, SETTINGS_DIRECTORY)


def _store(restic: Restic, stream: Stream, kind: str, description: str, parent: int, directory: str) -> None:
    tags = [*volume_tags(stream.volume, kind), f"stream={stream.id}", description]
    words = ["backup", "--quiet", f"--host={stream.node}", f"--tag={','.join(tags)}", directory]
    restic.run_unlocking(words, prepare=partial(os.fchdir, parent))
