"""A stream's WAL on its node, until the repository has it. Only root writes here, and segments only grow."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.data.backup.continuous.model import Piece, Settings, Stream
from manor.data.backup.continuous.repository import WAL_DIRECTORY
from manor.data.backup.continuous.unlogged_files import UnloggedFiles
from manor.data.backup.continuous.wal_files import SEGMENT_NAME
from manor.host.kernel.files import remove_tree, sync_directory, write_whole
from manor.host.kernel.process import boot_id

_STATE_FILE: Final = "state.json"


class Diverged(Exception):
    """The server has sent other WAL for a position than it did before."""


class _State(msgspec.Struct, frozen=True, kw_only=True):
    piece: Piece  # as far as it is flushed
    inode: int
    boot_id: str
    unlogged: UnloggedFiles | None = None


class Spool:
    """Methods raise OSError.

    Attributes:
        piece: describes the present content.
        inode: that of the volume's top directory, which a restore or load replaces.
        unlogged: the files that WAL does not carry, as a base or the saved settings have them; None if unknown.
    """

    def __init__(self, directory: Path, piece: Piece, inode: int) -> None:
        self.directory = directory
        self.piece = piece
        self.inode = inode
        self.unlogged: UnloggedFiles | None = None
        self._flushed: Piece | None = None

    @classmethod
    def create(cls, parent: Path, stream: Stream, start: int, inode: int) -> Spool:
        spool = cls(parent / stream.id, Piece(stream=stream, start=start, end=start), inode)
        (spool.directory / WAL_DIRECTORY).mkdir(parents=True)
        spool.flush(spool.piece)
        return spool

    @classmethod
    def reopen(cls, directory: Path) -> Spool | None:
        """Return the spool of an earlier process, or delete it if it is unusable."""
        try:
            state = msgspec.json.decode((directory / _STATE_FILE).read_bytes(), type=_State)
        except (FileNotFoundError, msgspec.MsgspecError):
            remove_tree(directory)
            return None
        spool = cls(directory, state.piece, state.inode)
        spool.unlogged = state.unlogged
        if state.boot_id != boot_id():
            spool.cut_back(state.piece)
        if segments := spool._segments():
            first = spool.stream.position_of(segments[0].name)
            end = spool.stream.position_of(segments[-1].name) + segments[-1].stat().st_size
            spool.piece = replace(spool.piece, start=first, end=end)
        return spool

    @property
    def stream(self) -> Stream:
        return self.piece.stream

    @property
    def settings_directory(self) -> Path:
        return self.directory / "settings"

    def add_settings(self, copy: Path, since: int, unlogged: UnloggedFiles) -> None:
        """Take over a copy of the settings as they have been since a time."""
        kept = self.settings_directory / f"{since}-{self.piece.settings_until or 0}"
        remove_tree(kept)
        copy.rename(kept)
        sync_directory(self.settings_directory)
        self.unlogged = unlogged
        self.piece = replace(self.piece, settings_at=since, settings_until=None)

    def unsent_settings(self) -> dict[Path, Settings]:
        """Return the directories of the saved settings, oldest first."""
        found = {}
        for directory in sorted(self.settings_directory.glob("*-*")):
            time, unchanged_until = map(int, directory.name.split("-"))
            found[directory] = Settings(stream=self.stream, time=time, unchanged_until=unchanged_until)
        return found

    def add_histories(self, histories: Mapping[str, bytes]) -> None:
        for name, content in histories.items():
            if not (file := self.directory / WAL_DIRECTORY / name).exists():
                write_whole(file, content, mode=0o600, durable=True)

    def size(self) -> int:
        return sum(segment.stat().st_size for segment in self._segments())

    def add(self, position: int, data: bytes) -> None:
        """Add WAL of one segment, which may repeat what is here. Raises Diverged."""
        offset = position % self.stream.segment_bytes
        with open(os.open(self._file(position), os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
            file.seek(offset)
            known = file.read(len(data))
            if not data.startswith(known):
                raise Diverged
            file.write(data[len(known) :])
        self.piece = replace(self.piece, end=max(self.piece.end, position + len(data)))

    def read(self, position: int, length: int) -> bytes:
        """Return WAL from a position, up to the end of what its segment has."""
        with self._file(position).open("rb") as file:
            return os.pread(file.fileno(), length, position % self.stream.segment_bytes)

    def flush(self, piece: Piece) -> None:
        """Make the content up to the end of `piece` survive a power loss."""
        first = self._file(0 if self._flushed is None else self._flushed.end)
        for segment in self._segments():
            if segment >= first:
                with segment.open("rb") as file:
                    os.fsync(file.fileno())
        sync_directory(self.directory / WAL_DIRECTORY)
        state = _State(piece=piece, inode=self.inode, boot_id=boot_id(), unlogged=self.unlogged)
        write_whole(self.directory / _STATE_FILE, msgspec.json.encode(state), mode=0o600, durable=True)
        self._flushed = piece

    def flush_changes(self) -> None:
        """Flush unless only time has passed."""
        if self._flushed is None or replace(self._flushed, until=self.piece.until) != self.piece:
            self.flush(self.piece)

    def drop_before(self, position: int) -> None:
        """Delete the segments before that of a position."""
        start = self.stream.segment_start(position)
        for segment in self._segments():
            if segment.name < self.stream.segment_name(start):
                segment.unlink()
        self.piece = replace(self.piece, start=start)

    def delete(self) -> None:
        (self.directory / _STATE_FILE).unlink(missing_ok=True)
        remove_tree(self.directory)

    def cut_back(self, piece: Piece) -> None:
        """Delete what was added since the spool was this piece."""
        self.piece = piece
        last = self._file(self.piece.end)
        for segment in self._segments():
            if segment > last:
                segment.unlink()
        if last.exists():
            os.truncate(last, min(last.stat().st_size, self.piece.end % self.stream.segment_bytes))

    def _file(self, position: int) -> Path:
        return self.directory / WAL_DIRECTORY / self.stream.segment_name(position)

    def _segments(self) -> list[Path]:
        wal = self.directory / WAL_DIRECTORY
        return [wal / name for name in sorted(os.listdir(wal)) if SEGMENT_NAME.fullmatch(name)]
