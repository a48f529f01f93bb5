"""This node's copy of the certificate state: stored on disk, and synchronised by the leader with every follower."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, Protocol

import msgspec

from manor.config.errors import ManorError
from manor.kernel.files import write_whole
from manor.verwalter.certificates.state import State, encode, merge

log = logging.getLogger(__name__)

RECHECK_S: Final = 15.0  # a follower may have lost its disk
RETRY_S: Final = 2.0


class ReplicationFailed(ManorError):
    """The state could not be stored here, or exchanged with enough nodes."""


class Sync(msgspec.Struct, frozen=True):
    """Request and response. The state is left out if the other side should have it already."""

    digest: str
    state: State | None = None


class Transport(Protocol):
    def term(self) -> int | None:
        """Return the election epoch while this node is the leader, else None."""

    def peers(self) -> Collection[str]: ...

    async def exchange(self, peer: str, message: Sync) -> Sync:
        """Send `message` to a peer and return its response. Raises ReplicationFailed."""


class Replica:
    def __init__(self, path: Path, transport: Transport) -> None:
        self.on_change: list[Callable[[], None]] = []
        self.transport, self._path = transport, path
        self._term: int | None = None
        self._known: dict[str, tuple[str | None, float]] = {}  # peer -> its digest (None: unreachable), valid until
        self._syncing = asyncio.Lock()
        self._set(State())
        try:
            self._set(msgspec.json.decode(path.read_bytes(), type=State))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.MsgspecError) as error:  # the other nodes have it too
            log.error("certificates.unreadable path=%s reason=%s", path, error)
            self._is_damaged = True

    def _set(self, state: State) -> None:
        self.state, self._digest, self._is_damaged = state, hashlib.sha256(encode(state)).hexdigest(), False

    def update(self, change: State) -> None:
        """Merge a change and store the result. Raises ReplicationFailed."""
        merged = merge(self.state, change)
        if merged == self.state:
            return
        try:
            if self._is_damaged:
                self._path.rename(self._path.with_suffix(".damaged"))
                self._is_damaged = False
            write_whole(self._path, encode(merged), mode=0o600, durable=True)
        except OSError as error:
            raise ReplicationFailed(f"{self._path}: {error.strerror}") from error
        self._set(merged)
        for notify in self.on_change:
            notify()

    def receive(self, message: Sync) -> Sync:
        if message.state is not None:
            self.update(message.state)
        return Sync(self._digest, None if message.digest == self._digest else self.state)

    async def synchronise(self) -> None:
        """Exchange states with the followers. Raises ReplicationFailed unless a majority then has what we had."""
        async with self._syncing:
            if self._term != (term := self.transport.term()):
                self._term, self._known = term, {}
            peers = list(self.transport.peers())
            copies = 1 + sum(await asyncio.gather(*map(self._synchronise_with, peers)))
        if 2 * copies <= 1 + len(peers):
            raise ReplicationFailed(f"certificates can be stored on only {copies} of {1 + len(peers)} nodes")

    async def _synchronise_with(self, peer: str) -> bool:
        digest, until = self._known.get(peer, (None, 0.0))
        if time.monotonic() < until and digest in (None, self._digest):
            return digest is not None
        message = Sync(self._digest, None if digest == self._digest else self.state)
        try:
            response = await self.transport.exchange(peer, message)
        except ReplicationFailed:
            self._known[peer] = (None, time.monotonic() + RETRY_S)
            return False
        if response.state is not None:
            self.update(response.state)
        self._known[peer] = (response.digest, time.monotonic() + RECHECK_S)
        return message.state is not None or response.state is None
