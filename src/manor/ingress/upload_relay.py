"""Relay large request bodies from nginx to a service, so that a response to an unread body is not lost.

A server that refuses an upload may close its connection at once. The next write then fails, and nginx reports 502
without reading the response that has arrived. This relay discards the rest of the body, and passes that response on.

nginx also stops sending a body once it has a response's header. So the relay holds back a 2xx response until it has the
whole request, unless the service closes its connection, stops reading, or sends more than the relay may hold.

The runner holds the socket, and starts a relay when a connection waits. A relay exits once it is idle, so it outlives
its runner for as long as its uploads take. Without the socket, nginx connects to the service itself.

Usage: python -m manor.ingress.upload_relay LISTENING_FD
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import select
import socket
import sys
import time
from typing import Final

from manor.ingress.upload_socket import INSTANCE_HEADER, TARGET_HEADER
from manor.model.ingress.failures import Cause
from manor.model.ingress.unavailable_page import UNAVAILABLE_PAGE

_IDLE_S: Final = 60.0
_CONNECT_WITHIN_S: Final = 1.0
_CHUNK_BYTES: Final = 2**18
_HELD_BYTES_MAX: Final = 8 * 2**20
_STALL_S: Final = 5.0
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"
_LENGTH: Final = re.compile(rb"\r\nContent-Length: ([0-9]+)", re.IGNORECASE)
_SUCCESS: Final = re.compile(rb"HTTP/1\.[01] 2")
_START: Final = re.compile(
    rf"(?P<line>[^\n]*\n){TARGET_HEADER}: (?P<address>[0-9.]+):(?P<port>[0-9]+) (?P<tries>[0-9]+)"
    r"(?: tls=(?P<host>[!-~]{0,253})\S*)?"
    r"(?: instances=(?P<instances>[0-9.,]+)-(?:new|(?P<position>[0-9]+)))?\r\n".encode()
)
_UNAVAILABLE: Final = (
    f"HTTP/1.1 503 Unavailable\r\nContent-Type: text/html\r\nRetry-After: 5\r\nManor-Pause: {Cause.REFUSED}\r\n"
    f"Content-Length: {len(UNAVAILABLE_PAGE)}\r\n\r\n{UNAVAILABLE_PAGE}"
).encode()


class _Hold:
    """The start of a response, which nginx gets once it is released, with `added_header` as its first header."""

    def __init__(self, added_header: bytes) -> None:
        self.added_header = added_header
        self.response = bytearray()
        self.released = asyncio.Event()


async def _serve(listener: socket.socket) -> None:
    loop, runner = asyncio.get_running_loop(), os.getppid()
    uploads: set[asyncio.Task[None]] = set()
    used_at = time.monotonic()

    def accept() -> None:
        nonlocal used_at
        # The connection may be gone already.
        with contextlib.suppress(OSError):
            upload = loop.create_task(_relay(listener.accept()[0]))
            uploads.add(upload)
            upload.add_done_callback(uploads.discard)
            used_at = time.monotonic()

    listener.setblocking(False)
    loop.add_reader(listener, accept)
    while uploads or (os.getppid() == runner and time.monotonic() - used_at < _IDLE_S):  # noqa: ASYNC110
        await asyncio.sleep(1)


async def _relay(nginx: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with nginx, contextlib.suppress(OSError):
        nginx.setblocking(False)
        head = b""
        while b"\r\n\r\n" not in head and (part := await loop.sock_recv(nginx, _CHUNK_BYTES)):
            head += part
        if (start := _START.match(head)) is None:
            return
        port = int(start["port"])
        for address in _addresses(start):
            async with contextlib.AsyncExitStack() as stack:
                try:
                    service = await _connect(stack, (address, port), start["host"], nginx)
                except OSError:
                    if _has_hung_up(nginx):
                        return
                    continue
                hold = _Hold(f"{INSTANCE_HEADER}: {address}:{port}\r\n".encode() if start["instances"] else b"")
                response = asyncio.create_task(_send_response(service, nginx, hold))
                try:
                    return await _send_request(start["line"] + head[start.end() :], nginx, service, hold)
                finally:
                    response.cancel()
                    await asyncio.wait([response])
        await loop.sock_sendall(nginx, _UNAVAILABLE)
        await _discard(nginx)


def _addresses(start: re.Match[bytes]) -> list[str]:
    """Return the IPs to try: a sticky session's own, then the other instances', and last the service's."""
    instances = start["instances"].decode().split(",") if start["instances"] else []
    own = [instances.pop(int(start["position"]))] if start["position"] else []
    random.shuffle(instances)
    return [*own, *instances, *[start["address"].decode()] * int(start["tries"])]


async def _connect(
    stack: contextlib.AsyncExitStack, address: tuple[str, int], tls_host: bytes | None, nginx: socket.socket
) -> socket.socket:
    """Return a socket that takes the request in plain text, and that `stack` closes. Raises OSError."""
    service = stack.enter_context(socket.socket())
    service.setblocking(False)
    service.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    service.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    async with asyncio.timeout(_CONNECT_WITHIN_S):
        await asyncio.get_running_loop().sock_connect(service, address)
    if tls_host is None:
        return service
    # A relay without TLS does not need the memory of `ssl`.
    from manor.ingress.upload_tls import TlsConnection

    connection = TlsConnection(service, tls_host)
    handshake = asyncio.create_task(connection.shake_hands())
    while not (await asyncio.wait([handshake], timeout=1))[0]:
        if _has_hung_up(nginx):
            handshake.cancel()
            await asyncio.wait([handshake])
            raise ConnectionAbortedError
    handshake.result()
    return await stack.enter_async_context(connection.plain_socket())


async def _send_request(part: bytes, nginx: socket.socket, service: socket.socket, hold: _Hold) -> None:
    """Return once nginx has closed its connection, which it does after the response, or when its client has left."""
    loop = asyncio.get_running_loop()
    head = part.partition(b"\r\n\r\n")[0]
    length = _LENGTH.search(head)
    received, tail = -len(head) - 4, b""
    with contextlib.suppress(OSError):
        while part:
            received += len(part)
            tail = (tail + part[-len(_LAST_CHUNK) :])[-len(_LAST_CHUNK) :]
            if (received >= int(length[1])) if length else (tail == _LAST_CHUNK):
                hold.released.set()
            sending, started_at = asyncio.create_task(loop.sock_sendall(service, part)), time.monotonic()
            while not (await asyncio.wait([sending], timeout=1))[0]:
                if _has_hung_up(nginx):
                    sending.cancel()
                    await asyncio.wait([sending])
                    return
                if hold.response and time.monotonic() - started_at > _STALL_S:
                    hold.released.set()
            sending.result()
            part = await loop.sock_recv(nginx, _CHUNK_BYTES)
    hold.released.set()
    await _discard(nginx)


def _has_hung_up(connection: socket.socket) -> bool:
    closing = select.poll()
    closing.register(connection, select.POLLRDHUP)
    return bool(closing.poll(0))


async def _hold_response(service: socket.socket, hold: _Hold) -> bytearray:
    """Return the start of the response once nginx may have it."""
    loop, held = asyncio.get_running_loop(), hold.response

    def read() -> None:
        try:
            part = service.recv(_CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError:
            part = b""
        held.extend(part)
        if not part or len(held) >= _HELD_BYTES_MAX or (b"\n" in held and not _SUCCESS.match(held)):
            hold.released.set()

    loop.add_reader(service, read)
    try:
        await hold.released.wait()
    finally:
        loop.remove_reader(service)
    return held


async def _send_response(service: socket.socket, nginx: socket.socket, hold: _Hold) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        start = await _hold_response(service, hold)
        while (
            b"\n" not in start and len(start) < _CHUNK_BYTES and (part := await loop.sock_recv(service, _CHUNK_BYTES))
        ):
            start += part
        await loop.sock_sendall(nginx, start.replace(b"\n", b"\n" + hold.added_header, 1))
        start.clear()
        while part := await loop.sock_recv(service, _CHUNK_BYTES):
            await loop.sock_sendall(nginx, part)
            # Neither call lets others run if its socket is ready.
            await asyncio.sleep(0)
    with contextlib.suppress(OSError):
        nginx.shutdown(socket.SHUT_WR)


async def _discard(nginx: socket.socket) -> None:
    while await asyncio.get_running_loop().sock_recv(nginx, _CHUNK_BYTES):  # noqa: ASYNC110
        await asyncio.sleep(0)


if __name__ == "__main__":
    asyncio.run(_serve(socket.socket(fileno=int(sys.argv[1]))))
