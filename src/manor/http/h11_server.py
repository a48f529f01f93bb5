"""Serve a `Service` over plain HTTP/1.1 with h11, for cantal: importing aiohttp takes 11 MiB on every machine.

Each connection is one task on a non-blocking socket. It reads only what it is about to use, so the kernel provides the
backpressure, and it sets a timer only when it has to wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

import h11

from manor.http import limits
from manor.http.connections import BUSY_RESPONSE
from manor.http.h11_reply import serialise
from manor.http.h11_request import ParsedHead, inflate
from manor.http.pipeline import BrokenBody, Pipeline, ServiceConfig, malformed_reply

log = logging.getLogger(__name__)

RECEIVE_BYTES: Final = 16 * limits.KIB  # bounds the parsing done in one turn of the event loop
HEAD_BYTES_MAX: Final = 2 * limits.HEADER_BYTES_MAX  # buffered: the headers, their separators and the request line
ACCEPT_AGAIN_S: Final = 1.0
TLS_HANDSHAKE: Final = b"\x16\x03"


class Server:
    """Listens from construction until `close`."""

    def __init__(self, service: ServiceConfig, host: str, port: int) -> None:
        """`host` is an IP address; port 0 takes a free one. Raises OSError."""
        family, *_, address = socket.getaddrinfo(host.encode(), port, flags=socket.AI_NUMERICHOST)[0]
        self._listener = socket.create_server(address, family=family, backlog=limits.CONNECTIONS_MAX)
        self._listener.setblocking(False)
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.host, self.port = self._listener.getsockname()[:2]
        self._service = service
        self._connections: dict[asyncio.Task[None], _Connection] = {}
        self._loop = asyncio.get_running_loop()
        self._listen()

    async def close(self) -> None:
        """Shut down gracefully: stop accepting, and give running requests a few seconds."""
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener)
            self._listener.close()
        for task, connection in self._connections.items():
            connection.keep_alive = False
            if not connection.in_request:
                task.cancel()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*self._connections, return_exceptions=True), limits.CLOSE_WITHIN_S)
        await asyncio.sleep(0)  # from Python 3.12, `gather` does not wait for `_release` of a task that has just ended

    def _listen(self) -> None:
        if self._listener.fileno() >= 0:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        try:
            sock, address = self._listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError as error:  # out of descriptors or memory; the listener stays readable
            log.warning("http.accept_failed reason=%s", error.strerror)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(ACCEPT_AGAIN_S, self._listen)
            return
        sock.setblocking(False)
        if not self._service.gate.admit(address[0]):
            with sock, contextlib.suppress(OSError):
                sock.send(BUSY_RESPONSE)
            return
        connection = _Connection(self._service, sock, address[0])
        task = self._loop.create_task(connection.serve())
        self._connections[task] = connection
        task.add_done_callback(self._release)

    def _release(self, task: asyncio.Task[None]) -> None:
        connection = self._connections.pop(task)
        connection.socket.close()
        self._service.gate.release(connection.remote)


class _Connection:
    """The requests of one client, in order."""

    def __init__(self, service: ServiceConfig, sock: socket.socket, remote: str) -> None:
        self._service = service
        self.socket = sock
        self.remote = remote
        self.keep_alive = True
        self.in_request = False

    async def serve(self) -> None:
        try:
            data = await self._receive(self._service.gate.headers_within_s)
            while data:
                parser = h11.Connection(h11.SERVER, HEAD_BYTES_MAX)
                if not await self._serve_request(parser, data):
                    await self._linger()
                if not self.keep_alive:
                    return
                if parser.their_state is h11.SEND_BODY:
                    parser.next_event()  # the end of a request without a body
                await asyncio.sleep(0)  # a client that pipelines must not starve the event loop
                data = parser.trailing_data[0] or await self._receive(limits.IDLE_S)
        except OSError as error:  # includes timeouts
            log.debug("http.connection_lost remote=%s reason=%r", self.remote, error)
        except Exception:
            log.exception("http.bug remote=%s", self.remote)

    async def _serve_request(self, parser: h11.Connection, data: bytes) -> bool:
        """Answer the request that starts with `data`. Returns whether it was read to its end."""
        try:
            head = await self._read_head(parser, data)
        except h11.RemoteProtocolError as error:
            reason = "HTTPS traffic on an HTTP port" if data.startswith(TLS_HANDSHAKE) else str(error).partition(":")[0]
            log.debug("http.malformed remote=%s reason=%s", self.remote, reason)
            self.keep_alive = False
            await self._send(*await serialise(malformed_reply(self._service, reason), {}, keep_alive=False))
            return False
        self.in_request = True
        reply = await Pipeline(self._service, head, partial(self._decoded_body, parser, head)).run()
        is_read = not head.body_exists or parser.their_state not in (h11.SEND_BODY, h11.ERROR)
        self.keep_alive &= head.keep_alive and is_read
        headers, body = await serialise(reply, head.headers, keep_alive=self.keep_alive)
        await self._send(headers, b"" if head.method == "HEAD" else body)
        self.in_request = False
        return is_read

    async def _read_head(self, parser: h11.Connection, data: bytes) -> ParsedHead:
        deadline = time.monotonic() + self._service.gate.headers_within_s
        data = data.removeprefix(b"\r\n")  # some clients send an empty line after a body
        while True:
            if data:
                parser.receive_data(data)
                if isinstance(event := parser.next_event(), h11.Request):
                    return ParsedHead(event, self.remote)
            if not (data := await self._receive(deadline - time.monotonic())):
                raise ConnectionResetError

    def _decoded_body(self, parser: h11.Connection, head: ParsedHead) -> AsyncIterator[bytes]:
        is_compressed = head.headers.get("Content-Encoding", "").lower() in ("gzip", "deflate")
        return inflate(self._body(parser)) if is_compressed else self._body(parser)

    async def _body(self, parser: h11.Connection) -> AsyncIterator[bytes]:
        """Yield the body as it was sent. The pipeline limits its size and time."""
        try:
            if parser.they_are_waiting_for_100_continue:
                await self._send(b"HTTP/1.1 100 Continue\r\n\r\n", b"")
            while parser.their_state is h11.SEND_BODY:
                event = parser.next_event()
                if isinstance(event, h11.Data):
                    yield bytes(event.data)
                    if event.chunk_end:
                        await asyncio.sleep(0)  # one read can hold thousands of chunks
                elif event is h11.NEED_DATA:
                    await asyncio.sleep(0)
                    parser.receive_data(await self._receive(None))
        except (h11.RemoteProtocolError, OSError) as error:
            raise BrokenBody from error

    async def _linger(self) -> None:
        """Discard input until the client closes. Closing with unread input resets, which can lose the response."""
        self.socket.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(limits.LINGER_S):
            while await self._receive(None):  # noqa: ASYNC110  the sleep only lets other tasks run
                await asyncio.sleep(0)

    async def _receive(self, within_s: float | None) -> bytes:
        try:
            return self.socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            async with asyncio.timeout(within_s):
                return await asyncio.get_running_loop().sock_recv(self.socket, RECEIVE_BYTES)

    async def _send(self, headers: bytes, body: bytes) -> None:
        try:
            sent = self.socket.sendmsg((headers, body))
        except BlockingIOError:
            sent = 0
        if sent == len(headers) + len(body):
            return
        try:
            async with asyncio.timeout(limits.ANSWER_WITHIN_S * (1 + len(body) // limits.ANSWER_STEP_BYTES)):
                for rest in (headers[sent:], memoryview(body)[max(0, sent - len(headers)) :]):
                    await asyncio.get_running_loop().sock_sendall(self.socket, rest)
        except TimeoutError:
            log.info("http.reader_too_slow remote=%s", self.remote)
            raise
