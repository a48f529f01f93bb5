"""Copy a spool to a second node as it grows, and upload the copies that this node has once their source is silent.

verwalter chooses that node, and stores the copy there; see `verwalter/wal_copies.py`.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.agent_client import own_agent
from manor.data.backup.continuous.model import Piece
from manor.data.backup.continuous.repository import WAL_DIRECTORY, store_piece
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.continuous.wal_files import SEGMENT_NAME, opened
from manor.data.backup.model import has_passed
from manor.data.backup.node import Node, now_ms
from manor.host.kernel.files import closing_fd, remove_tree
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.model.wal_copies import CHUNK_BYTES, HEADER_FILE, RELAY_PATH, WalChunk

_HEARTBEAT_S: Final = 30.0
_RETRY_S: Final = 5.0
_TURN_S: Final = 0.5
_SILENT_AFTER_MS: Final = 120_000
_HEADER_BYTES_MAX: Final = 1 << 20


class Sender:
    """Sends one spool. `holder` is the node that has the copy; empty if there is none."""

    def __init__(self, node: Node, spool: Spool) -> None:
        self.holder = ""
        self._node = node
        self._spool = spool
        self._sent: Piece | None = None
        self._due_at = 0.0

    def tick(self, uploaded_end: int) -> None:
        """Send what is new. The other node needs only the segments from that of `uploaded_end` on."""
        began_at = time.monotonic()
        try:
            while self._is_due() and time.monotonic() - began_at < _TURN_S:
                self._send(self._spool.stream.segment_start(max(uploaded_end, self._spool.piece.start)))
        except (ManorError, OSError):  # the copy is an extra
            self.holder = ""
            self._sent = None
            self._due_at = time.monotonic() + _RETRY_S

    def _is_due(self) -> bool:
        piece = self._spool.piece
        is_behind = self._sent is not None and (self._sent.end, self._sent.bases) != (piece.end, piece.bases)
        return bool(piece.bases) and (is_behind or time.monotonic() >= self._due_at)

    def _send(self, start: int) -> None:
        piece = self._spool.piece
        stream = piece.stream
        position = start if self._sent is None else max(start, self._sent.end)
        data = self._spool.read(position, CHUNK_BYTES)
        end = position + len(data)
        if len(data) < CHUNK_BYTES and end < piece.end:  # the rest of the segment is zeros
            end = stream.segment_start(position) + stream.segment_bytes
        until = piece.until if end == piece.end else 0 if self._sent is None else self._sent.until
        sent = replace(piece, start=start, end=end, until=until)
        chunk = WalChunk(
            volume=stream.volume,
            stream=stream.id,
            segment=stream.segment_name(position),
            offset=position % stream.segment_bytes,
            data=data,
            first_segment=stream.segment_name(start),
            header=msgspec.json.encode(sent),
        )
        agent = own_agent(self._node)
        response = agent.ask("POST", RELAY_PATH, msgspec.msgpack.encode(chunk))
        agent.check("POST", RELAY_PATH, response)
        holder = response.body.decode()
        has_changed = self._sent is not None and holder != self.holder
        self.holder = holder
        self._sent = sent if holder and not has_changed else None
        self._due_at = time.monotonic() + (0 if holder and has_changed else _HEARTBEAT_S)


def find_copies(node: Node, project: str = "*") -> list[Path]:
    """Return the directories of the copies that this node has."""
    return sorted(header.parent for header in node.wal_copies.glob(f"{project}/*/*/{HEADER_FILE}"))


def is_silent(copy: Path) -> bool:
    try:
        return has_passed(_SILENT_AFTER_MS, int((copy / HEADER_FILE).lstat().st_mtime * 1000), now_ms())
    except FileNotFoundError:
        return False


def upload_copy(node: Node, copy: Path) -> None:
    """Store a copy as a piece of its stream, and delete it if its source is silent. Raises ManorError, OSError.

    The directory belongs to verwalter's user, so root follows no link in it.
    """
    name = str(copy.relative_to(node.wal_copies))
    with closing_fd(open_beneath_no_symlinks(node.wal_copies, name, os.O_DIRECTORY)) as directory:
        piece = _read_piece(Path(f"/proc/self/fd/{directory}"))
        if piece is not None and piece.stream.cluster == node.config().cluster:
            store_piece(node.restic(), piece, directory)
    if is_silent(copy):
        with closing_fd(open_beneath_no_symlinks(node.wal_copies, os.path.dirname(name), os.O_DIRECTORY)) as parent:
            remove_tree(copy.name, dir_fd=parent)


def _read_piece(copy: Path) -> Piece | None:
    """Return what a copy has, or None if its files are not all there, as just after its source has chosen this node."""
    try:
        with opened(copy, HEADER_FILE) as file:
            piece = msgspec.json.decode(os.read(file, _HEADER_BYTES_MAX), type=Piece)
    except msgspec.DecodeError:
        return None
    stream = piece.stream
    present = set(filter(SEGMENT_NAME.fullmatch, os.listdir(copy / WAL_DIRECTORY)))
    needed = map(stream.segment_name, range(piece.start, piece.end, stream.segment_bytes))
    return piece if present.issuperset(needed) else None
