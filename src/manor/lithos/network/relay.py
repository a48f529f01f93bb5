"""The process that holds TCP connections to paused services. `relay_service.py` starts it.

nftables redirects a connection here, so the client's handshake completes at once. The relay connects to the address
that the client wanted, again and again until an instance accepts, and then copies bytes both ways. It takes no byte
from the client before that and never connects again after it, so nothing arrives twice.

It is separate from the supervisor, whose restarts must not break connections. It exits with its last connection.
"""

from __future__ import annotations

import sys

if __name__ == "__main__":
    sys.modules["ssl"] = None  # type: ignore[assignment]  # asyncio then does without OpenSSL, and its memory

import asyncio
import contextlib
import json
import re
import resource
import signal
import socket
import struct
from collections import Counter
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from manor.host.kernel import cgroups
from manor.host.kernel.process import boottime
from manor.model.ingress.failures import Cause
from manor.model.ingress.unavailable_page import UNAVAILABLE_PAGE

MODULE: Final = "manor.lithos.network.relay"
WAITING_MAX: Final = 1_000  # connections for each service
PRIORITY: Final = 0x4C00_0001  # of its own packets, for nftables. A mark could match another program's routing rule.
RETRY_S: Final = 0.025
CONNECT_TIMEOUTS_S: Final = (0.1, 1.0)  # doubled from the first to the last; a full backlog drops the SYN
LAST_TRIES: Final = 3  # after the pause; a source port can still be tracked as leading to the old instance
LINGER_S: Final = 1.0
CHUNK_BYTES: Final = 65_536

_SO_ORIGINAL_DST: Final = 80  # linux/netfilter_ipv4.h
_ESTABLISHED: Final = b"\x01"  # the first byte of struct tcp_info
_HTTP_REQUEST: Final = re.compile(rb"[A-Z]+ \S+ HTTP/1\.[01]\r\n")

Address = tuple[str, int]


class Relay:
    """Holds connections to paused services.

    `limits_file` maps each paused virtual IP to its `max_wait_s`, which only older relays use, and the pause's end.
    A connection waits until that end, which moves with the pause's state.
    """

    def __init__(self, listener: socket.socket, limits_file: Path) -> None:
        self._listener = listener
        self._address: Address = listener.getsockname()
        self._limits_file = limits_file
        self._waiting: Counter[str] = Counter()
        self._ends_at: dict[str, float] = {}
        self._moved_at: dict[str, float] = {}  # when its queue began, or a connection left it for a server
        self._queues: WeakValueDictionary[Address, asyncio.Lock] = WeakValueDictionary()

    async def run(self) -> None:
        """Accept connections until the file is removed, and serve them to their end."""
        self._listener.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            accepting = tasks.create_task(self._accept(tasks))
            is_needed = True
            while is_needed:
                is_needed = self._limits_file.exists()
                await asyncio.sleep(LINGER_S)  # also after the removal, for handshakes in progress
            accepting.cancel()

    async def _accept(self, tasks: asyncio.TaskGroup) -> None:
        with self._listener:
            while True:
                try:
                    client, _ = await asyncio.get_running_loop().sock_accept(self._listener)
                except OSError:  # out of descriptors
                    await asyncio.sleep(RETRY_S)
                else:
                    tasks.create_task(self._serve(client))

    async def _serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            _configure(client)
            destination = _original_destination(client)
            if destination == self._address:  # it was not redirected
                return
            is_full = self._waiting[destination[0]] >= WAITING_MAX
            server = None if is_full else await self._wait_for_server(client, destination)
            if server is not None:
                with server:
                    await _copy_both_ways(client, server)
            elif client.getpeername()[0] == self._address[0] and _is_http(client):
                # The ingress would report a reset as the service's own error.
                await _send_unavailable(client, Cause.PAUSE_FULL if is_full else Cause.PAUSE_EXPIRED)

    async def _wait_for_server(self, client: socket.socket, destination: Address) -> socket.socket | None:
        service = destination[0]
        self._waiting[service] += 1
        try:
            if destination not in self._queues:
                self._moved_at[service] = boottime()
                with contextlib.suppress(OSError):
                    return await _connect(destination, CONNECT_TIMEOUTS_S[0])
            async with self._queues.setdefault(destination, asyncio.Lock()):
                return await self._keep_connecting(client, destination)
        finally:
            self._waiting[service] -= 1

    async def _keep_connecting(self, client: socket.socket, destination: Address) -> socket.socket | None:
        """Retry the connection to a paused service.

        Only the first in the queue tries, so the successor gets its clients in order and at its own pace.
        """
        service = destination[0]
        timeout_s = CONNECT_TIMEOUTS_S[0]
        tries_left = LAST_TRIES
        while tries_left and not _is_abandoned_request(client):
            is_paused = self._is_paused(service)
            # A successor that has ended the pause may be slow to accept, so only a stalled queue is given up.
            if boottime() > max(self._ends_at.get(service, 0.0), self._moved_at[service] + CONNECT_TIMEOUTS_S[1]):
                break
            try:
                server = await _connect(destination, timeout_s)
            except TimeoutError:
                timeout_s = min(2 * timeout_s, CONNECT_TIMEOUTS_S[1])
            except OSError:
                if is_paused:
                    await asyncio.sleep(RETRY_S)
                else:
                    tries_left -= 1
            else:
                self._moved_at[service] = boottime()
                return server
        return None

    def _is_paused(self, service: str) -> bool:
        """Read and remember the end of the service's pause, and return whether that lies ahead."""
        try:
            _, self._ends_at[service] = json.loads(self._limits_file.read_bytes())[service]
        except (OSError, ValueError, KeyError):
            return False
        return boottime() < self._ends_at[service]


def _original_destination(client: socket.socket) -> Address:
    port, address = struct.unpack("!2xH4s8x", client.getsockopt(socket.SOL_IP, _SO_ORIGINAL_DST, 16))
    return socket.inet_ntoa(address), port


def _configure(connection: socket.socket) -> None:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # the ends' own probes reach only the relay
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT):
        connection.setsockopt(socket.IPPROTO_TCP, option, 10)
    _reset_on_close(connection, True)  # a failure must not look like the end of a response


def _reset_on_close(connection: socket.socket, is_on: bool) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))


async def _connect(destination: Address, timeout_s: float) -> socket.socket:
    with contextlib.ExitStack() as on_error:
        server = on_error.enter_context(socket.socket())
        _configure(server)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PRIORITY)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(server, destination)
        on_error.pop_all()
    return server


def _is_http(client: socket.socket) -> bool:
    with contextlib.suppress(BlockingIOError):
        return _HTTP_REQUEST.match(client.recv(CHUNK_BYTES, socket.MSG_PEEK)) is not None
    return False


def _is_abandoned_request(client: socket.socket) -> bool:
    """Return whether the client has hung up after an HTTP request.

    An HTTP client that hangs up may repeat its request. In other protocols, it may have sent all it had.
    """
    return client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != _ESTABLISHED and _is_http(client)


async def _send_unavailable(client: socket.socket, cause: Cause) -> None:
    response = (
        "HTTP/1.1 503 Service Temporarily Unavailable\r\nContent-Type: text/html\r\nRetry-After: 5\r\n"
        f"Manor-Pause: {cause}\r\n"
        f"Content-Length: {len(UNAVAILABLE_PAGE)}\r\nConnection: close\r\n\r\n{UNAVAILABLE_PAGE}"
    )
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(LINGER_S):
        await loop.sock_sendall(client, response.encode())
        client.shutdown(socket.SHUT_WR)
        # Read on, or a reset could overtake the response.
        while await loop.sock_recv(client, CHUNK_BYTES):  # noqa: ASYNC110
            await asyncio.sleep(0)


async def _copy_both_ways(client: socket.socket, server: socket.socket) -> None:
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_copy(client, server))
            tasks.create_task(_copy(server, client))
    except* OSError:
        pass  # closing the sockets passes the reset on


async def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy one direction of a connection.

    Raises OSError if the source fails. A target that stops reading may still have a response to deliver.
    """
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(source, CHUNK_BYTES):
        try:
            await loop.sock_sendall(target, data)
        except OSError:
            return
        await asyncio.sleep(0)  # neither call yields while data flows
    _reset_on_close(target, False)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def main(listener_fd: str, limits_file: str, cgroup: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    if Path(limits_file).parent.exists():  # or the supervisor has stopped meanwhile
        with contextlib.suppress(OSError):
            cgroups.join(cgroup)
        asyncio.run(Relay(socket.socket(fileno=int(listener_fd)), Path(limits_file)).run())


if __name__ == "__main__":
    main(*sys.argv[1:])
