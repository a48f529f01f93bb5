"""Keep one volume's PostgreSQL streaming: its receiver, spool, second copy, uploads and bases.

Nothing here can hold the database up. Whatever breaks the stream only ends it: what it has is still uploaded, and a new
stream begins with a new base. How far the stream is complete is observed in the server's own `pg_wal`.
"""

from __future__ import annotations

import contextlib
import secrets
import shutil
import time
from collections import deque
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.data.backup.continuous import unlogged_files, wal_files
from manor.data.backup.continuous.base import BaseTaker
from manor.data.backup.continuous.catch_up import CatchUp
from manor.data.backup.continuous.forks import take_fork
from manor.data.backup.continuous.model import Piece, Stream
from manor.data.backup.continuous.postgres_server import (
    CannotStream,
    PostgresServer,
    describe_refusal,
    find_server,
    inspect,
)
from manor.data.backup.continuous.receiver import Receiver
from manor.data.backup.continuous.second_copy import Sender
from manor.data.backup.continuous.spool import Diverged, Spool
from manor.data.backup.continuous.stream_checks import has_same_layout, is_of_copy, keep_settings
from manor.data.backup.continuous.uploader import Uploader
from manor.data.backup.inside import Ended
from manor.data.backup.model import Target
from manor.data.backup.node import Node, now_ms
from manor.host.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.model.backup_status import BackupFailure
from manor.model.volumes.pin import VolumePin

SPOOLS: Final = "streams"  # in a volume's private directory
_FREE_BYTES_MIN: Final = 512 << 20
_LOOK_EVERY_MIN_S: Final = 0.2
_LOOK_EVERY_MAX_S: Final = 30.0
_RETRY_AFTER_S: Final = 60.0
_REFUSED_MAX_S: Final = 30.0
_STALLED_AFTER_S: Final = 30.0


class Streamer:
    """Methods raise ManorError and OSError.

    Attributes:
        obstacle: why the database cannot be streamed, with the remedy.
        protected_until: the repository has all writes up to this time.
        is_server_absent: the last look has found that no PostgreSQL runs on the volume.
    """

    def __init__(self, node: Node, key: str) -> None:
        self.obstacle = ""
        self.protected_until: int | None = None
        self.is_server_absent = False
        self._node = node
        self._key = key
        self._directory = node.directory_of(key)
        spools = map(Spool.reopen, sorted(self._directory.glob(f"{SPOOLS}/*"), key=_modified_at))
        self._ended = [Uploader(node, spool) for spool in spools if spool is not None]
        self._uploader: Uploader | None = None
        self._sender: Sender | None = None
        self._receiver: Receiver | None = None
        self._bases = BaseTaker(node, key)
        self._failure: BackupFailure | None = None
        self._server_ends: deque[tuple[int, int]] = deque(maxlen=600)  # times and positions not yet received
        self._look_at = 0.0
        self._look_every_s = _LOOK_EVERY_MIN_S
        self._refused_since: float | None = None
        self._catch_up = CatchUp(self._directory)
        if self._ended and self._ended[-1].spool.stream.repository == node.config().repository_identity:
            self._adopt(self._ended.pop())

    @property
    def is_streaming(self) -> bool:
        return self._uploader is not None

    @property
    def is_taking_base(self) -> bool:
        return self._bases.is_running

    @property
    def stream_id(self) -> str:
        return "" if self._uploader is None else self._uploader.spool.stream.id

    @property
    def is_idle(self) -> bool:
        """Whether it has no stream, and nothing left to upload."""
        return self._uploader is None and not self._ended

    @property
    def failure(self) -> BackupFailure | None:
        return self._failure or (None if self._uploader is None else self._uploader.failure)

    @property
    def second_node(self) -> str:
        return "" if self._sender is None else self._sender.holder

    @property
    def stored(self) -> Piece | None:
        """The last uploaded piece of the stream, once the repository should be able to restore its end."""
        uploaded = None if self._uploader is None else self._uploader.uploaded
        return uploaded if uploaded is not None and uploaded.bases and uploaded.end >= uploaded.bases[0].end else None

    def start_over(self, failure: BackupFailure) -> None:
        """Begin a new stream, because the repository cannot restore this one."""
        self._end_stream()
        self._failure = failure
        self.protected_until = None

    def look_again(self) -> None:
        """Look for the server soon, because a service may have changed."""
        self._look_at = 0.0
        self._look_every_s = _LOOK_EVERY_MIN_S

    def tick(self, target: Target | None, pin: VolumePin | None) -> None:
        """Do what is due. Without a target, the volume is no longer this node's to back up."""
        self._free_space()
        self._upload_ended_streams()
        if self._uploader is not None:
            self._receive(self._uploader.spool, target, pin)
        if self._receiver is None and target is not None and pin is not None and time.monotonic() >= self._look_at:
            self._look_at = time.monotonic() + self._look_every_s
            self._look_every_s = min(1.3 * self._look_every_s, _LOOK_EVERY_MAX_S if self.is_idle else 2.0)
            self._connect(target, pin)
        if self._uploader is not None and self._sender is not None:
            self._sender.tick(0 if self._uploader.uploaded is None else self._uploader.uploaded.end)
            self._take_bases(self._uploader.spool)
            self._uploader.spool.flush_changes()
            self._upload(self._uploader)
        elif self.is_idle:
            self._catch_up.end()

    def _adopt(self, uploader: Uploader) -> None:
        self._uploader = uploader
        self._sender = Sender(self._node, uploader.spool)

    def _end_stream(self, cause: str = "") -> None:
        """End the stream. With a cause, the writes until the next base are a gap."""
        self._disconnect()
        self._bases.reset()
        self._server_ends.clear()
        if self._uploader is not None:
            self._uploader.finish()
            self._ended.append(self._uploader)
            with contextlib.suppress(OSError):  # the disk may be full, and the upload follows at once
                self._uploader.spool.flush(self._uploader.spool.piece)
        self._uploader = self._sender = None
        if cause:
            self._failure = BackupFailure(cause="method", text=cause)
        self.look_again()

    def _disconnect(self) -> None:
        if self._receiver is not None:
            self._receiver.close()
            self._receiver = None

    def _upload_ended_streams(self) -> None:
        for uploader in list(self._ended):
            uploader.collect()
            uploader.start_if_due()
            if uploader.is_complete:
                uploader.delete()
                self._ended.remove(uploader)

    def _free_space(self) -> None:
        """Delete the spools once they would take half of the disk's free space, because the database may need it."""
        uploaders = list(filter(None, (*self._ended, self._uploader)))
        spooled = sum(uploader.spool.size() for uploader in uploaders)
        if uploaders and shutil.disk_usage(self._directory).free < _FREE_BYTES_MIN + spooled:
            self._end_stream()
            while self._ended:
                self._ended.pop().delete()
            self._lack_space()

    def _lack_space(self) -> None:
        self._failure = BackupFailure(cause="full", text=f"{self._directory} has no space left for the WAL")
        self._look_at = time.monotonic() + _RETRY_AFTER_S

    # The receiver.

    def _receive(self, spool: Spool, target: Target | None, pin: VolumePin | None) -> None:
        receiver = self._receiver
        ending = None if receiver is None else receiver.ending()
        try:
            if target is None or pin is None or not is_of_copy(spool, target, pin):
                self._collect(spool)
                return self._end_stream()
            # Once an operation has stopped the server, the volume may pass to its next generation at any moment.
            if (receiver is not None and ending is None) or not (pin.lock and pin.lock.stopped):
                self._server_ends.append((now_ms(), wal_files.server_end(target.path, spool.stream, spool.piece.end)))
            if not self._collect(spool, target):
                return self._end_stream()
        except Diverged:
            return self._end_stream("the database has continued from an earlier state")
        if receiver is not None and not receiver.has_backlog:  # it has received that, even if it has ended
            self._watch_receiver(receiver, ending)
        return None

    def _collect(self, spool: Spool, target: Target | None = None) -> bool:
        """Take in the received WAL, and the settings of `target`. Return False if the stream cannot restore that."""
        before = spool.piece
        if self._receiver is not None:
            self._receiver.collect()
        if target is not None:
            found = unlogged_files.survey(target.path, spool.stream.directory)
            if not has_same_layout(spool, target, found):
                spool.cut_back(before)  # the server logs a new tablespace after it has made the link
                return False
            keep_settings(spool, target, found)
        while self._server_ends and self._server_ends[0][1] <= spool.piece.end:
            spool.piece = replace(spool.piece, until=self._server_ends.popleft()[0])
        return True

    def _watch_receiver(self, receiver: Receiver, ending: Ended | None) -> None:
        if receiver.has_received:
            self._refused_since = None
            self.obstacle = ""
        if ending is not None:
            self._disconnect()
            self.look_again()
            self._note_ending(ending.status, ending.errors)
        elif receiver.is_stalled(bool(self._server_ends), _STALLED_AFTER_S):
            self._disconnect()

    def _note_ending(self, status: int, errors: str) -> None:
        """Give up on a server that goes on refusing the receiver."""
        if status <= 0:
            return
        self._refused_since = self._refused_since or time.monotonic()
        is_lasting = bool(self.obstacle) or time.monotonic() - self._refused_since > _REFUSED_MAX_S
        if status in (UNAVAILABLE, NO_SHELL) or is_lasting:
            self._give_up(describe_refusal(status, errors))

    def _give_up(self, obstacle: str) -> None:
        self._end_stream()
        self._refused_since = None
        self._failure = None
        self.obstacle = obstacle
        self._look_at = time.monotonic() + 2 * _RETRY_AFTER_S

    def _connect(self, target: Target, pin: VolumePin) -> None:
        self.is_server_absent = False
        try:
            if (server := find_server(target)) is None:
                self.is_server_absent = True
                self._refused_since = None
                return
            if self._uploader is not None:
                self._require_continuity(self._uploader.spool, target, server)
            if self._uploader is None and pin.lock is None:
                self._begin_stream(target, pin, server)
        except CannotStream as error:
            self._give_up(str(error))
            return
        if self._uploader is not None:
            self._uploader.spool.add_histories(wal_files.read_histories(target.path, server.directory))
            self._receiver = Receiver(target, server.container, self._uploader.spool)

    def _require_continuity(self, spool: Spool, target: Target, server: PostgresServer) -> None:
        stream = spool.stream
        control = server.control
        if (stream.directory, stream.system_id, stream.timeline) != (
            server.directory,
            str(control.system_id),
            control.timeline,
        ):
            self._end_stream()
        elif control.redo > spool.piece.end and not wal_files.has_segment(target.path, stream, spool.piece.end):
            self._end_stream("PostgreSQL has deleted WAL before it was received")
        else:
            inspect(target, server)  # it may have been started with other settings

    def _begin_stream(self, target: Target, pin: VolumePin, server: PostgresServer) -> None:
        if shutil.disk_usage(self._directory).free < 2 * _FREE_BYTES_MIN:
            return self._lack_space()
        segment_bytes, page_bytes = inspect(target, server)
        stream = Stream(
            id=secrets.token_hex(8),
            volume=self._key,
            cluster=self._node.config().cluster,
            volume_id=pin.id,
            generation=pin.generation,
            node=self._node.name,
            repository=self._node.config().repository_identity,
            directory=server.directory,
            system_id=str(server.control.system_id),
            timeline=server.control.timeline,
            segment_bytes=segment_bytes,
            page_bytes=page_bytes,
        )
        found = unlogged_files.survey(target.path, server.directory)
        fork, unlogged = take_fork(self._directory, target, pin, stream, found)
        start = stream.segment_start(server.control.redo if fork is None else fork.position)
        spool = Spool.create(self._directory / SPOOLS, replace(stream, fork=fork), start, target.path.stat().st_ino)
        spool.unlogged = unlogged
        return self._adopt(Uploader(self._node, spool))

    # The repository.

    def _take_bases(self, spool: Spool) -> None:
        outcome = self._bases.collect(spool)
        self._failure = None if outcome.result is not None else outcome.failure or self._failure
        self._bases.tick(spool, is_receiving=self._receiver is not None and self._receiver.has_received)

    def _upload(self, uploader: Uploader) -> None:
        piece = uploader.spool.piece
        uploader.collect()
        uploader.start_if_due(is_forced=self._catch_up.follow(uploader, self._ended))
        if (stored := self.stored) is not None:
            self.protected_until = piece.until if uploader.is_complete else stored.until

    def close(self) -> None:
        self._disconnect()


def _modified_at(directory: Path) -> float:
    return directory.stat().st_mtime
