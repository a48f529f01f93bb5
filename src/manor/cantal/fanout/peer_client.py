"""POST to other agents over keep-alive connections. Uses h11, so that a cluster's agents need not load aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

import h11

from manor.cantal.compression import CorruptData

RECEIVE_BYTES: Final = 256 << 10


class _Connection(NamedTuple):
    address: str
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    http: h11.Connection


class PeerClient:
    """A connection pool. It follows no redirect, which would let a peer make this agent connect anywhere."""

    def __init__(self, *, requests_max: int, connect_within_s: float, idle_s: float, response_bytes_max: int) -> None:
        self._slots = asyncio.Semaphore(requests_max)
        self._connect_within_s = connect_within_s
        self._idle_s = idle_s
        self._response_bytes_max = response_bytes_max
        self._idle: dict[str, dict[_Connection, asyncio.TimerHandle]] = {}  # by address, each with its expiry

    def close(self) -> None:
        for connection in [one for idle in self._idle.values() for one in idle]:
            self._expire(connection)

    async def post(self, address: str, path: str, headers: Mapping[str, str], body: bytes) -> tuple[int, bytes]:
        """Return the status and body from `IP:PORT`. Raises OSError, or CorruptData if the body is too long."""
        fields = [("Host", address), ("Content-Length", str(len(body))), *headers.items()]
        async with self._slots:
            connection = self._reuse(address) or await self._connect(address)
            http = connection.http
            try:
                events = h11.Request(method="POST", target=path, headers=fields), h11.Data(body), h11.EndOfMessage()
                connection.writer.write(b"".join(http.send(event) or b"" for event in events))
                return await self._read_response(connection)
            except h11.ProtocolError as error:
                raise ConnectionError(0, "incomplete or invalid HTTP response") from error
            finally:
                if http.our_state is http.their_state is h11.DONE and not any(http.trailing_data):
                    http.start_next_cycle()
                    expiry = asyncio.get_running_loop().call_later(self._idle_s, self._expire, connection)
                    self._idle.setdefault(address, {})[connection] = expiry
                else:
                    connection.writer.transport.abort()

    async def _read_response(self, connection: _Connection) -> tuple[int, bytes]:
        status, body = 0, bytearray()
        while not isinstance(event := connection.http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                connection.http.receive_data(await connection.reader.read(RECEIVE_BYTES))
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > self._response_bytes_max:
                    raise CorruptData(f"an answer of more than {self._response_bytes_max} bytes")
            else:
                raise h11.RemoteProtocolError(f"unexpected {event}")
        return status, bytes(body)

    async def _connect(self, address: str) -> _Connection:
        host, _, port = address.rpartition(":")
        async with asyncio.timeout(self._connect_within_s):
            reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        return _Connection(address, reader, writer, h11.Connection(h11.CLIENT))

    def _reuse(self, address: str) -> _Connection | None:
        """Take the most recently used connection that the peer has not closed."""
        while address in self._idle:
            connection = next(reversed(self._idle[address]))
            if not connection.reader.at_eof() and not connection.writer.is_closing():
                self._remove(connection)
                return connection
            self._expire(connection)
        return None

    def _expire(self, connection: _Connection) -> None:
        self._remove(connection)
        connection.writer.close()

    def _remove(self, connection: _Connection) -> None:
        self._idle[connection.address].pop(connection).cancel()
        if not self._idle[connection.address]:
            del self._idle[connection.address]
