"""Volume backups on this node, in `STORAGE/backups/SANDBOX/VOLUME/`: writing, retention, and copying between nodes.

A file gets its name only when it is complete and flushed, and old ones are deleted only after that. Between nodes it
travels in chunks that are encrypted with the cluster key and bound to their file and offset.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import BinaryIO, Final

import aiohttp

from manor.config.errors import ManorError
from manor.host.kernel.files import sync_directory
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.http.trust.keys import PurposeKeys
from manor.lithos.process_config import is_plain_name
from manor.model.schedule import BackupJob
from manor.verwalter.backup_files import expire_files, record_volume_id
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node

CHUNK_BYTES: Final = 2 << 20
CHUNK_WITHIN_S: Final = 60.0


class BackupStore:
    def __init__(self, directory: Path, node: Node, peers: Peers) -> None:
        self._directory, self._node, self._peers = directory, node, peers

    def route(self) -> Route:
        return Route("GET", "/v1/backups/{sandbox}/{volume}/{file}/{offset}", self._serve_chunk, "c", blocking=True)

    @contextlib.asynccontextmanager
    async def creating(self, sandbox: str, job: BackupJob) -> AsyncIterator[BinaryIO]:
        """Yield the file of a new backup, and store it unless the block raises. Raises OSError, ManorError."""
        path = self._path(sandbox, job.volume, job.file)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        for leftover in path.parent.glob(".*"):
            leftover.unlink()
        partial = path.with_name(f".{job.file}")
        try:
            with partial.open("wb") as file:
                yield file
                await asyncio.to_thread(_commit, file, partial, path, job)
        finally:
            partial.unlink(missing_ok=True)

    async def download(self, sandbox: str, job: BackupJob, into: BinaryIO) -> None:
        """Copy a backup from the node `job.source`. Raises OSError, ManorError."""
        from manor.host.databases.dump_check import DumpCheck  # most nodes never need it

        members = self._node.membership
        peer = next((id for id in members.responsive if members.members[id].hostname == job.source), None)
        if peer is None or (address := self._node.api_address(peer)) is None:
            raise ManorError(f"{job.source} is unreachable")
        # A dump stored by 1.0.0 or earlier may be unchecked.
        check = DumpCheck()
        while True:
            name = f"{sandbox}/{job.volume}/{job.file}/{into.tell()}"
            try:
                async with (
                    asyncio.timeout(CHUNK_WITHIN_S),
                    self._peers.request("GET", address, f"/v1/backups/{name}", to=peer) as response,
                ):
                    response.raise_for_status()
                    sealed = await response.read()
            except (aiohttp.ClientError, TimeoutError) as error:
                raise ManorError(f"cannot copy from {job.source}: {str(error) or 'timeout'}") from error
            if not (chunk := self._keys().open(name.encode(), sealed)):
                check.finish()
                return
            await asyncio.to_thread(check.write, chunk)
            await asyncio.to_thread(into.write, chunk)

    def _serve_chunk(self, request: Request) -> Response:
        *names, offset = (request.parameters[key] for key in ("sandbox", "volume", "file", "offset"))
        try:
            with self._path(*names).open("rb") as file:
                chunk = os.pread(file.fileno(), CHUNK_BYTES, int(offset))
            sealed = self._keys().seal("/".join((*names, offset)).encode(), chunk)
        except (OSError, ValueError, OverflowError, ManorError) as error:
            raise HttpProblem(404, f"cannot serve this backup: {error}") from error
        return Response(body=sealed, content_type="application/octet-stream")

    def _keys(self) -> PurposeKeys:
        if self._peers.cluster_keys is None:
            raise ManorError("backups are copied only between nodes that have a cluster key")
        return self._peers.cluster_keys.purpose("backup")

    def _path(self, *names: str) -> Path:
        if not all(map(is_plain_name, names)):
            raise ManorError(f"invalid backup name `{'/'.join(names)}`")
        return self._directory.joinpath(*names)


def _commit(file: BinaryIO, partial: Path, path: Path, job: BackupJob) -> None:
    file.flush()
    os.fsync(file.fileno())
    record_volume_id(path, job.volume_id)
    partial.rename(path)
    sync_directory(path.parent)
    expire_files(path, job.keep)
