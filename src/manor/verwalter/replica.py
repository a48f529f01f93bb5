"""A node's copy of a state that merges: stored on disk, and exchanged with the other nodes until a majority has it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole

log = logging.getLogger(__name__)

RECHECK_S: Final = 15.0  # a follower may have lost its disk
RETRY_S: Final = 2.0

_State = TypeVar("_State", bound=msgspec.Struct)


class ReplicationFailed(ManorError):
    """The state could not be stored here, or exchanged with enough nodes."""


class Sync(msgspec.Struct, Generic[_State], frozen=True):
    """Request and response. The state is left out if the other side should have it already."""

    digest: str
    state: _State | None = None


class Transport(Protocol[_State]):
    def term(self) -> int | None:
        """Return the election epoch while this node is the leader, else None."""

    def peers(self) -> Collection[str]: ...

    async def exchange(self, peer: str, message: Sync[_State]) -> Sync[_State]:
        """Send `message` to a peer and return its response. Raises ReplicationFailed."""


class MergingReplica(ABC, Generic[_State]):
    """A subclass says how two states merge, and how one is written to its file."""

    subject: str  # in messages, as a plural

    def __init__(self, path: Path, transport: Transport[_State], empty: _State) -> None:
        self.on_change: list[Callable[[], None]] = []
        self.transport, self._path = transport, path
        self._term: int | None = None
        self._known: dict[str, tuple[str | None, float]] = {}  # peer -> its digest (None: unreachable), valid until
        self._syncing = asyncio.Lock()
        self._set(empty)
        try:
            self._set(self._decode(path.read_bytes()))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, ManorError, msgspec.MsgspecError) as error:  # the other nodes have it too
            log.error("%s.unreadable path=%s reason=%s", self.subject, path, error)
            self._is_damaged = True

    @abstractmethod
    def _merge(self, one: _State, other: _State) -> _State:
        """Must be commutative, associative and idempotent."""

    @abstractmethod
    def _encode(self, state: _State) -> bytes: ...

    @abstractmethod
    def _decode(self, content: bytes) -> _State: ...

    def _set(self, state: _State) -> None:
        self.state, self._is_damaged = state, False
        self._digest = hashlib.sha256(msgspec.json.encode(state, order="sorted")).hexdigest()

    def update(self, change: _State) -> None:
        """Merge a change and store the result. Raises ReplicationFailed."""
        merged = self._merge(self.state, change)
        if merged == self.state:
            return
        self._write(merged)
        self._set(merged)
        for notify in self.on_change:
            notify()

    def _write(self, state: _State) -> None:
        try:
            if self._is_damaged:
                self._path.rename(self._path.with_suffix(".damaged"))
                self._is_damaged = False
            write_whole(self._path, self._encode(state), mode=0o600, durable=True)
        except OSError as error:
            raise ReplicationFailed(f"{self._path}: {error.strerror}") from error

    def receive(self, message: Sync[_State]) -> Sync[_State]:
        if message.state is not None:
            self.update(message.state)
        return Sync(self._digest, None if message.digest == self._digest else self.state)

    async def synchronise(self, *, is_fresh: bool = False) -> None:
        """Exchange states with the other nodes. Raises ReplicationFailed unless a majority then has what we had.

        With `is_fresh`, no earlier response counts, so this node then has all that a majority had.
        """
        async with self._syncing:
            if self._term != (term := self.transport.term()):
                self._term, self._known = term, {}
            peers = list(self.transport.peers())
            copies = 1 + sum(await asyncio.gather(*(self._synchronise_with(peer, is_fresh) for peer in peers)))
        if 2 * copies <= 1 + len(peers):
            raise ReplicationFailed(f"{self.subject} can be stored on only {copies} of {1 + len(peers)} nodes")

    async def _synchronise_with(self, peer: str, is_fresh: bool) -> bool:
        digest, until = self._known.get(peer, (None, 0.0))
        if not is_fresh and time.monotonic() < until and digest in (None, self._digest):
            return digest is not None
        message = Sync(self._digest, None if digest == self._digest else self.state)
        try:
            response = await self.transport.exchange(peer, message)
            if is_fresh and message.state is None and response.state is not None:  # it may have lost ours
                response = await self.transport.exchange(peer, message := Sync(self._digest, self.state))
        except ReplicationFailed:
            self._known[peer] = (None, time.monotonic() + RETRY_S)
            return False
        if response.state is not None:
            self.update(response.state)
        self._known[peer] = (response.digest, time.monotonic() + RECHECK_S)
        return message.state is not None or response.state is None
