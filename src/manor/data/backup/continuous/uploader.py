"""Upload a spool to the repository, and delete what is there.

Each piece has all segments in the spool, so it supersedes the one before, and restic sends only what is new. Segments
are deleted about once an hour, which leaves about one lasting piece for each hour.
"""

from __future__ import annotations

import os
import time
from functools import partial
from typing import Final

from msgspec.structs import replace

from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.continuous.model import Piece
from manor.data.backup.continuous.repository import store_piece, store_settings
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.node import Node
from manor.host.kernel.files import closing_fd, remove_tree
from manor.model.backup_status import BackupFailure

UPLOAD_EVERY_S: Final = 45.0  # with the time of an upload, that is at least once a minute
_KEPT_S: Final = 3600.0
_KEPT_BYTES: Final = 256 << 20


class Uploader:
    """Uploads one spool.

    Attributes:
        uploaded: the last piece that this process has stored.
        failure: that of the last attempt.
        has_just_failed: an attempt has, and nobody has asked for another since.
    """

    def __init__(self, node: Node, spool: Spool) -> None:
        self.spool = spool
        self.uploaded: Piece | None = None
        self.failure: BackupFailure | None = None
        self.has_just_failed = False
        self._node = node
        self._job = Job(Outcome[Piece])
        self._dropped_at = time.monotonic()
        self._has_ended = False

    @property
    def is_complete(self) -> bool:
        """Whether the repository has all of the spool that is of use. Without a base, none is."""
        piece = self.spool.piece
        if self.uploaded is None:
            return not piece.bases
        until = self.uploaded.until if self._has_ended else piece.until
        return not piece.bases or replace(self.uploaded, start=piece.start, until=until) == piece

    def finish(self) -> None:
        """Upload the rest at once, with the time up to which the stream has lasted."""
        self._has_ended = True
        self.hurry()

    def try_again(self) -> None:
        self.has_just_failed = False

    def hurry(self) -> None:
        if not self.has_just_failed:
            self._job.wait_for(0)

    def collect(self) -> None:
        if (outcome := self._job.collect()) is not None:
            self.failure = outcome.failure
            self.has_just_failed = outcome.failure is not None
            if outcome.result is not None:
                self.uploaded = outcome.result
                self._drop_uploaded(outcome.result)

    def start_if_due(self, *, is_forced: bool = False) -> None:
        """Start an upload. `is_forced`: at once, and also without new WAL, to record the time."""
        piece = self.spool.piece
        has_new_base = bool(piece.bases) and (self.uploaded is None or self.uploaded.bases != piece.bases)
        is_urgent = is_forced or self._has_ended or (has_new_base and piece.end >= piece.bases[-1].end)
        if is_urgent and not self._job.is_running:
            self.hurry()
        # WAL also goes up during a first base, or that of a large database could fill the spool.
        is_large = piece.end - piece.start > _KEPT_BYTES + piece.stream.segment_bytes
        if self._job.is_due and (is_forced or is_large or not self.is_complete):
            self._job.wait_for(UPLOAD_EVERY_S)
            self._job.start(partial(_upload, self._node, self.spool, piece))

    def _drop_uploaded(self, uploaded: Piece) -> None:
        if uploaded.end - uploaded.start > _KEPT_BYTES or time.monotonic() - self._dropped_at > _KEPT_S:
            self.spool.drop_before(uploaded.end)
            self._dropped_at = time.monotonic()

    def delete(self) -> None:
        self._job.cancel()
        self.spool.delete()


def _upload(node: Node, spool: Spool, piece: Piece) -> Piece:
    for directory, settings in spool.unsent_settings().items():
        with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY)) as descriptor:
            store_settings(node.restic(), settings, descriptor)
        sent = directory.with_name("sent")
        remove_tree(sent)
        directory.rename(sent)  # deleting it could leave a part, to be sent again
    with closing_fd(os.open(spool.directory, os.O_RDONLY | os.O_DIRECTORY)) as descriptor:
        store_piece(node.restic(), piece, descriptor)
    return piece
