"""The DNS server of one network namespace, at 127.0.0.11.

It forwards other names from inside that namespace, so the container's firewall rules apply to them. Only a server
that is marked with ON_NODE is asked from the node's namespace.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from manor.host.kernel import namespaces
from manor.lithos.network import dns, nftables

ON_NODE: Final = "node="
LISTEN_PORT: Final = 65_453  # port 53 is redirected here, and stays free for a DNS server in the container
UPSTREAM_TIMEOUT_S: Final = 2.0  # so that a second server is tried within the client's usual 5 s
IDLE_TIMEOUT_S: Final = 10.0
PENDING_MAX: Final = 256  # forwarded queries and TCP connections of one container

_REDIRECT: Final = f"""\
add table ip resolver
flush table ip resolver
table ip resolver {{
    chain output {{
        type nat hook output priority -100
        ip daddr {dns.ADDRESS} meta l4proto {{ tcp, udp }} th dport {dns.PORT} dnat to {dns.ADDRESS}:{LISTEN_PORT}
    }}
}}
"""


def redirect_queries() -> None:
    """Lead port 53 of 127.0.0.11 to LISTEN_PORT, in this thread's network namespace. Raises OSError."""
    nftables.run(_REDIRECT)


def listen(port: int = LISTEN_PORT, *, shared: bool = False) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a TCP socket in this thread's network namespace. Raises OSError.

    Containers in a `shared` namespace each have their own pair, and a query reaches any of them.
    """
    with contextlib.ExitStack() as on_error:
        udp = on_error.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
        udp.bind((dns.ADDRESS, port))
        tcp = socket.create_server((dns.ADDRESS, port), reuse_port=shared)
        on_error.pop_all()
    return udp, tcp


class Resolver:
    """Serves the sockets of `listen` on the running event loop until it is closed. It owns them and `namespace`."""

    def __init__(
        self,
        namespace: int,
        sockets: tuple[socket.socket, socket.socket],
        records: Callable[[], dns.Records],
        upstreams: Sequence[str],
    ) -> None:
        self._namespace, self._records, self._upstreams = namespace, records, upstreams
        self._udp, self._tcp = sockets
        self._pending: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        for listener, callback in ((self._udp, self._receive), (self._tcp, self._accept)):
            listener.setblocking(False)
            self._loop.add_reader(listener, callback)

    async def pause(self) -> None:
        """Leave new queries in the sockets, and give those in progress a moment to finish."""
        for listener in (self._udp, self._tcp):
            self._loop.remove_reader(listener)
        if self._pending:
            await asyncio.wait(self._pending, timeout=UPSTREAM_TIMEOUT_S)

    def close(self) -> None:
        for task in self._pending:
            task.cancel()
        for listener in (self._udp, self._tcp):
            self._loop.remove_reader(listener)
            listener.close()
        os.close(self._namespace)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    def _receive(self) -> None:
        with contextlib.suppress(OSError):
            packet, client = self._udp.recvfrom(dns.TCP_BYTES_MAX)
            if (query := dns.parse_query(packet)) is None:
                return
            if response := self._records().respond(query, dns.UDP_BYTES_MAX):
                self._udp.sendto(response, client)
            elif len(self._pending) < PENDING_MAX:
                self._spawn(self._relay(query, packet, client))

    async def _relay(self, query: dns.Query, packet: bytes, client: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):
            self._udp.sendto(await self._forward(query, packet, socket.SOCK_DGRAM), client)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            connection = self._tcp.accept()[0]
            if len(self._pending) < PENDING_MAX:
                self._spawn(self._converse(connection))
            else:
                connection.close()

    async def _converse(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.setblocking(False)
            while True:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    packet = await self._read(connection)
                    if (query := dns.parse_query(packet)) is None:
                        return
                    response = self._records().respond(query, dns.TCP_BYTES_MAX)
                    await self._write(connection, response or await self._forward(query, packet, socket.SOCK_STREAM))

    async def _forward(self, query: dns.Query, packet: bytes, kind: socket.SocketKind) -> bytes:
        """Return the response of the first server that can help."""
        response = dns.server_failure(query)
        for server in self._upstreams:
            with contextlib.suppress(OSError), self._socket_for(server, kind) as upstream:
                async with asyncio.timeout(UPSTREAM_TIMEOUT_S):
                    await self._loop.sock_connect(upstream, (server.removeprefix(ON_NODE), dns.PORT))
                    await self._write(upstream, packet)
                    response = await self._read(upstream)
                if not dns.is_refusal(response):
                    break
        return response

    def _socket_for(self, server: str, kind: socket.SocketKind) -> socket.socket:
        if server.startswith(ON_NODE):
            made = socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, kind)
        else:
            made = namespaces.in_network_namespace(self._namespace, lambda: socket.socket(socket.AF_INET, kind))
        made.setblocking(False)
        return made

    async def _write(self, channel: socket.socket, message: bytes) -> None:
        prefix = len(message).to_bytes(2) if channel.type == socket.SOCK_STREAM else b""
        await self._loop.sock_sendall(channel, prefix + message)

    async def _read(self, channel: socket.socket) -> bytes:
        if channel.type == socket.SOCK_DGRAM:
            return await self._loop.sock_recv(channel, dns.TCP_BYTES_MAX)
        return await self._read_exactly(channel, int.from_bytes(await self._read_exactly(channel, 2)))

    async def _read_exactly(self, channel: socket.socket, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := await self._loop.sock_recv(channel, count - len(data))):
                raise ConnectionResetError
            data += more
        return data
