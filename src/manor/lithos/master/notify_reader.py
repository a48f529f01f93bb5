"""Read containers' sd_notify sockets for the master's event loop.

Reads are rate-limited per container, and use a thread because closing a descriptor that came with a message can block.
A program sends `READY=1` once, so a master that reloads must handle each message or leave it in the socket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from manor.lithos.events import Notified
from manor.lithos.instance.notify import NotifySockets
from manor.lithos.master.threads import in_thread

READ_EVERY_S: Final = 0.1
FINISH_WITHIN_S: Final = 10.0  # a read that a container manages to block must not prevent a reload


class NotifyReader:
    """Passes the notifications of running containers to `feed`."""

    def __init__(self, sockets: NotifySockets, feed: Callable[[Notified], None]) -> None:
        self._sockets, self._feed = sockets, feed
        self._watched: dict[str, int] = {}  # container id -> descriptor
        self._reads: set[asyncio.Future[list[str]]] = set()
        self._is_finished = False

    def begin(self, container_id: str) -> None:
        """Start reading a container's socket, if it has one."""
        if (descriptor := self._sockets.descriptor(container_id)) is not None:
            self._watched[container_id] = descriptor
            self._listen(container_id)

    def end(self, container_id: str) -> None:
        """Close the socket of a container that has exited or failed to start."""
        if (descriptor := self._watched.pop(container_id, None)) is not None:
            asyncio.get_running_loop().remove_reader(descriptor)
        if self._sockets.descriptor(container_id) is not None:
            in_thread(partial(self._sockets.close, container_id))  # closing may block

    async def finish(self) -> None:
        """Stop reading, and pass on what has already been taken from the sockets."""
        self._is_finished = True
        for descriptor in self._watched.values():
            asyncio.get_running_loop().remove_reader(descriptor)
        if self._reads:
            await asyncio.wait(self._reads, timeout=FINISH_WITHIN_S)

    def _listen(self, container_id: str) -> None:
        if container_id in self._watched and not self._is_finished:
            asyncio.get_running_loop().add_reader(self._watched[container_id], self._read, container_id)

    def _read(self, container_id: str) -> None:
        asyncio.get_running_loop().remove_reader(self._watched[container_id])
        read = in_thread(partial(self._sockets.receive_nowait, container_id))
        self._reads.add(read)
        read.add_done_callback(partial(self._pass_on, container_id))

    def _pass_on(self, container_id: str, read: asyncio.Future[list[str]]) -> None:
        self._reads.discard(read)
        asyncio.get_running_loop().call_later(READ_EVERY_S, self._listen, container_id)
        for notice in read.result():
            self._feed(Notified(container_id, notice))
