"""A client's session with a socket-activated service that runs as root, such as a build or a rehearsal."""

from __future__ import annotations

import asyncio
import contextlib

from manor.http.errors import HttpProblem
from manor.image_delivery import build_protocol as protocol


class RelaySession:
    """A connection to such a service. Closing it ends the work, and so does a client that stops renewing its lease."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, subject: str) -> None:
        self._reader, self.writer, self._lock = reader, writer, asyncio.Lock()
        self._subject = subject
        self._expiry: asyncio.TimerHandle | None = None

    def renew(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(protocol.LEASE_S, self.writer.transport.abort)

    async def exchange(self, body: bytes) -> bytes:
        async with self._lock:
            self.writer.write(protocol.frame(body))
            with contextlib.suppress(OSError, EOFError):
                if (size := int.from_bytes(await self._reader.readexactly(4))) <= protocol.MESSAGE_BYTES_MAX:
                    return await self._reader.readexactly(size)
            self.writer.transport.abort()
            raise HttpProblem(410, f"the {self._subject} has ended; deploy again")
