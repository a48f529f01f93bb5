"""Persistence of history across restarts.

    lock                  held by flock as long as the agent lives
    history/NNNN.chunk    one sealed chunk each, written once
    history/open.chunk    the open chunk, every minute and at a clean stop

Every file is written under a temporary name, synced, renamed: at most a minute is lost by `kill -9`. After a restart
what was the open chunk is a sealed one with fewer ticks.

A chunk file: 8 bytes of magic, the last one the version; length and CRC-32 of the head (4 and 4 bytes, little endian);
the head (MessagePack, zstd); the blocks one after the other, as they are in memory.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import re
import struct
import time
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from manor.cantal.compression import CorruptData, deflate, inflate
from manor.cantal.promql.arrays import Labels
from manor.cantal.store.chunk import CHUNK_TICKS, SealedChunk, seal
from manor.cantal.store.series import SeriesTable
from manor.cantal.store.store import Contents, Store
from manor.config.errors import ManorError
from manor.host.kernel.files import UNFINISHED, write_whole

MAGIC: Final = b"CANTALH\x02"
CHUNK_FILE_BYTES_MAX: Final = 1 << 30
OPEN_CHUNK: Final = "open.chunk"
SAVE_AGAIN_S: Final = 60.0  # after an error

_FRONT = struct.Struct("<8sII")
_CHUNK_NAME = re.compile(r"(\d{4,})\.chunk")
_log = logging.getLogger(__name__)


class StorageUnusable(ManorError):
    """The storage directory is not writable, or is locked by another agent."""

    exit_status = 2


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The header of a chunk file."""

    times: tuple[int, ...]
    labels: tuple[Labels, ...]
    periods: tuple[int, ...]
    blocks: tuple[tuple[int, int], ...]  # length and CRC-32


def encode_chunk(chunk: SealedChunk, table: SeriesTable) -> bytes:
    head = Head(
        tuple(chunk.times.tolist()),
        tuple(table.labels(chunk.ids.tolist())),
        tuple(table.periods(chunk.ids).tolist()),
        tuple((len(block), zlib.crc32(block)) for block in chunk.blocks),
    )
    packed = deflate(msgspec.msgpack.encode(head))
    return b"".join([_FRONT.pack(MAGIC, len(packed), zlib.crc32(packed)), packed, *chunk.blocks])


def decode_chunk(data: bytes, number: int, table: SeriesTable) -> SealedChunk:
    """Raises CorruptData."""
    if len(data) < _FRONT.size or not data.startswith(MAGIC):
        raise CorruptData("not a chunk of this version")
    _, length, crc = _FRONT.unpack_from(data)
    packed, at = data[_FRONT.size : _FRONT.size + length], _FRONT.size + length
    if len(packed) != length or zlib.crc32(packed) != crc:
        raise CorruptData("the checksum of its head is wrong")
    try:
        head = msgspec.msgpack.decode(inflate(packed), type=Head)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(f"invalid header: {error}") from error
    blocks = []
    for size, expected in head.blocks:
        block = data[at : at + size]
        if len(block) != size or zlib.crc32(block) != expected:
            raise CorruptData("the checksum of a block is wrong")
        blocks.append(block)
        at += size
    times = np.array(head.times, np.int64)
    if not 1 <= len(times) <= CHUNK_TICKS or (np.diff(times) <= 0).any() or len(head.periods) != len(head.labels):
        raise CorruptData("inconsistent timestamps or series")
    ids = [table.intern(labels, period) for labels, period in zip(head.labels, head.periods, strict=True)]
    if ids and min(ids) < 0:
        raise CorruptData("it exceeds the series limit")
    return SealedChunk(times, np.array(ids, np.int32), tuple(blocks), number)


@dataclass(frozen=True, slots=True)
class LastSave:
    """What the status says of storage; zeros before the first save."""

    time: int = 0  # ms since 1970
    size: int = 0  # bytes of all files


class StorageDirectory:
    """One agent's directory. Made if it is not there; locked from construction until `close`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.last_save = LastSave()
        self.error: str | None = None
        self.errors = 0
        self._failed_at = -SAVE_AGAIN_S
        self._history = path / "history"
        self._saved: set[int] = set()
        self._spoilt: set[Path] = set()  # files that could not be used; removed at the next save
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._history.mkdir(mode=0o700, exist_ok=True)
            self._lock = _open_lock(path / "lock")
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for left in (*path.glob(f"{UNFINISHED}*"), *self._history.glob(f"{UNFINISHED}*")):
                with contextlib.suppress(OSError):  # `save` reports a failing disk
                    left.unlink()  # left by a crash
        except BlockingIOError as error:
            raise StorageUnusable(f"{path}: used by another agent; every agent needs its own directory") from error
        except OSError as error:
            raise StorageUnusable(f"{path}: {error.strerror}; a directory the agent may write to is needed") from error

    def close(self) -> None:
        os.close(self._lock)

    def load_into(self, store: Store, now: int) -> None:
        """Give an empty store what is inside its window; `now` in ms since 1970."""
        found: list[SealedChunk] = []
        numbers = [0]
        for path in sorted(self._history.glob("*.chunk"), key=lambda path: (path.name == OPEN_CHUNK, path.name)):
            match = _CHUNK_NAME.fullmatch(path.name)
            if not match and path.name != OPEN_CHUNK:
                continue
            numbers.append(int(match[1]) if match else max(numbers) + 1)
            chunk = self._load(path, numbers[-1], store, now)
            if chunk is not None:
                found.append(chunk)
                if match:
                    self._saved.add(chunk.number)
        found.sort(key=lambda chunk: int(chunk.times[0]))
        kept = [one for i, one in enumerate(found) if i == 0 or one.times[0] > found[i - 1].times[-1]]
        store.restore(kept)
        if kept:
            self.save(store)  # the previous run's open chunk becomes a numbered one
            if self.error is None:
                (self._history / OPEN_CHUNK).unlink(missing_ok=True)

    def _load(self, path: Path, number: int, store: Store, now: int) -> SealedChunk | None:
        try:
            if path.stat().st_size > CHUNK_FILE_BYTES_MAX:
                raise CorruptData(f"larger than {CHUNK_FILE_BYTES_MAX} bytes")
            chunk = decode_chunk(path.read_bytes(), number, store.table)
            if chunk.times[-1] > now:
                raise CorruptData("it is from the future")
        except (OSError, ValueError) as error:
            _log.warning("storage.chunk_skipped file=%s %s", path, error)
            self._spoilt.add(path)
            return None
        if chunk.times[-1] < now - store.keep_history_ms:
            self._spoilt.add(path)
            return None
        return chunk

    def save(self, store: Store, *, last: bool = False) -> None:
        """Remove what has left the window, write what is new. Never raises: a full disk is tried again."""
        if time.monotonic() - self._failed_at < SAVE_AGAIN_S and not last:
            return
        contents = store.contents()
        try:
            self._remove_old(contents)  # first: on a full disk this is what makes room
            for chunk in contents.sealed:
                if chunk.number not in self._saved:
                    write_whole(self._file_of(chunk), encode_chunk(chunk, contents.table), mode=0o600, durable=True)
                    self._saved.add(chunk.number)
            if contents.unsealed.rows:
                data = encode_chunk(seal(contents.unsealed, 0), contents.table)
                write_whole(self._history / OPEN_CHUNK, data, mode=0o600, durable=True)
            size = sum(path.stat().st_size for path in self._history.iterdir())
        except OSError as error:
            if self.error is None:
                _log.warning("storage.failed directory=%s %s", self.path, error)
            self.error, self._failed_at = str(error), time.monotonic()
            self.errors += 1
            return
        self.error = None
        self.last_save = LastSave(round(time.time() * 1000), size)

    def rewrite_all(self) -> None:
        """Rewrite every chunk at the next save, after a clock step."""
        self._saved = set()

    def _remove_old(self, contents: Contents) -> None:
        wanted = {self._file_of(chunk) for chunk in contents.sealed}
        for path in self._history.glob("*.chunk"):
            if path in self._spoilt or (path not in wanted and _CHUNK_NAME.fullmatch(path.name)):
                path.unlink(missing_ok=True)
        self._spoilt.clear()
        self._saved &= {chunk.number for chunk in contents.sealed}

    def _file_of(self, chunk: SealedChunk) -> Path:
        return self._history / f"{chunk.number:04d}.chunk"


def _open_lock(path: Path) -> int:
    """Works on a disk that errors have made read-only, too: the agent must start in order to report that."""
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS or not path.exists():
            raise
        return os.open(path, os.O_RDONLY)
