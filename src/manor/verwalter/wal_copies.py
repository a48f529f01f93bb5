"""Pass a database's newest WAL on to a second node, and store what other nodes pass to this one.

The backup daemon sends it, and uploads a stored copy once its source is silent; see
`data/backup/continuous/second_copy.py`. Between nodes it is encrypted with the cluster key.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import time
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.model.names import is_volume_key
from manor.model.wal_copies import CHUNK_BYTES, COPY_PATH, HEADER_FILE, RELAY_PATH, WalChunk
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

_COPY_BYTES_MAX: Final = 1 << 30
_FREE_BYTES_MIN: Final = 1 << 30
_BODY_BYTES_MAX: Final = 2 * CHUNK_BYTES
_SEND_WITHIN_S: Final = 3.0
_AVOIDED_S: Final = 60.0


class WalCopies:
    def __init__(self, directory: Path, node: Node, peers: Peers) -> None:
        self._directory = directory
        self._node = node
        self._peers = peers
        self._failed_at: dict[str, float] = {}  # by peer

    def routes(self) -> list[Route]:
        return [
            Route("POST", RELAY_PATH, self._relay, "c", _BODY_BYTES_MAX, json_body=False, audited=False),
            Route("POST", COPY_PATH, self._take, "c", _BODY_BYTES_MAX, json_body=False, blocking=True, audited=False),
        ]

    async def _relay(self, request: Request) -> Response:
        """Send a chunk to the volume's second node, and respond with its name, or with nothing if there is none."""
        peer = self._choose(_decode(request.body).volume)
        address = None if peer is None else self._node.api_address(peer)
        if peer is None or address is None or self._peers.cluster_keys is None:
            return Response(body=b"", content_type="text/plain")
        hostname = self._node.membership.members[peer].hostname
        sealed = self._peers.cluster_keys.purpose("backup").seal(COPY_PATH.encode(), request.body)
        try:
            async with (
                asyncio.timeout(_SEND_WITHIN_S),
                self._peers.request("POST", address, COPY_PATH, to=peer, body=sealed) as response,
            ):
                status = response.status
        except (aiohttp.ClientError, TimeoutError, OSError):
            status = 503
        if status not in (200, 409):
            self._failed_at[peer] = time.monotonic()
        if status != 200:
            raise HttpProblem(503, f"{hostname} has not stored the WAL")
        return Response(body=hostname.encode(), content_type="text/plain")

    def _choose(self, volume: str) -> str | None:
        """Return the same peer for a volume for as long as it works."""
        earliest = time.monotonic() - _AVOIDED_S
        self._failed_at = {peer: at for peer, at in self._failed_at.items() if at > earliest}
        peers = (peer for peer in self._node.membership.responsive if peer not in self._failed_at)
        return max(peers, key=lambda peer: hashlib.sha256(f"{volume} {peer}".encode()).digest(), default=None)

    def _take(self, request: Request) -> Response:
        assert self._peers.cluster_keys is not None  # the request was signed with one
        try:
            chunk = _decode(self._peers.cluster_keys.purpose("backup").open(COPY_PATH.encode(), request.body))
            store_chunk(self._directory, chunk)
        except (ManorError, OSError) as error:
            if isinstance(error, HttpProblem):
                raise
            raise HttpProblem(507, f"cannot store the WAL: {error}") from error
        return Response(body=b"", content_type="text/plain")


def _decode(body: bytes) -> WalChunk:
    try:
        chunk = msgspec.msgpack.decode(body, type=WalChunk)
    except msgspec.DecodeError as error:
        raise HttpProblem(400, str(error)) from error
    if not is_volume_key(chunk.volume):
        raise HttpProblem(400, "invalid volume name")
    return chunk


def store_chunk(directory: Path, chunk: WalChunk) -> None:
    """Add a chunk to its copy, and delete the segments that the repository has. Raises HttpProblem, OSError.

    Nothing is flushed: the copy matters only if its source fails while this node runs.
    """
    copy = directory / chunk.volume / chunk.stream
    segments = copy / "wal"
    directory.mkdir(mode=0o700, exist_ok=True)
    segments.mkdir(parents=True, exist_ok=True)
    size = 0
    for segment in segments.iterdir():
        if segment.name < chunk.first_segment:
            segment.unlink()
        else:
            size += segment.stat().st_size
    if size > _COPY_BYTES_MAX or shutil.disk_usage(segments).free < _FREE_BYTES_MIN:
        raise HttpProblem(507, "this node has no space for more WAL")
    with open(os.open(segments / chunk.segment, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        if chunk.offset > file.seek(0, os.SEEK_END):
            raise HttpProblem(409, "this node lacks the WAL before that")
        file.seek(chunk.offset)
        file.write(chunk.data)
    write_whole(copy / HEADER_FILE, chunk.header, mode=0o600)
