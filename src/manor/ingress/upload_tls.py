"""The upload relay's connection to a port that speaks TLS.

asyncio's transports stop reading once a write has failed, which would lose the response that the relay exists for.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from typing import Final

from manor.ingress.schemes import upstream_context

_CHUNK_BYTES: Final = 2**18
_CONTEXT: Final = upstream_context()


class TlsConnection:
    def __init__(self, service: socket.socket, host: bytes) -> None:
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = _CONTEXT.wrap_bio(self._incoming, self._outgoing, server_hostname=host.lstrip(b".") or None)

    async def shake_hands(self) -> None:
        """Raises OSError. It has no timeout, because it is what waits during a pause."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._fill()
            else:
                return await self._flush()

    @contextlib.asynccontextmanager
    async def plain_socket(self) -> AsyncIterator[socket.socket]:
        """Yield a socket that stands for the service's, in plain text."""
        outer, inner = socket.socketpair()
        with outer, inner:
            outer.setblocking(False)
            inner.setblocking(False)
            tasks = [asyncio.create_task(copy(inner)) for copy in (self._encrypt, self._decrypt)]
            try:
                yield outer
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

    async def _encrypt(self, plain: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while part := await self._loop.sock_recv(plain, _CHUNK_BYTES):
                self._tls.write(part)
                await self._flush()
        while await self._loop.sock_recv(plain, _CHUNK_BYTES):  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def _decrypt(self, plain: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while part := await self._read():
                await self._loop.sock_sendall(plain, part)
                # Neither call lets others run if its socket is ready.
                await asyncio.sleep(0)
        plain.shutdown(socket.SHUT_WR)

    async def _read(self) -> bytes:
        while True:
            try:
                return self._tls.read(_CHUNK_BYTES)
            except ssl.SSLWantReadError:
                await self._fill()

    async def _flush(self) -> None:
        await self._loop.sock_sendall(self._service, self._outgoing.read())

    async def _fill(self) -> None:
        if not (part := await self._loop.sock_recv(self._service, _CHUNK_BYTES)):
            raise ConnectionResetError
        self._incoming.write(part)
