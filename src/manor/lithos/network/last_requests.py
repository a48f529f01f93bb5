"""Decide which connections of a retiring instance hold up its stop signal, and which streams to end after that.

Without knowing the protocol, nothing tells the end of a response from a gap in it. So lithos only chooses the moment
of the stop signal, and leaves what is still open to the server's graceful stop. The exception is a stream in a pause,
for which a server would wait until it is killed: one that `streams.py` knows, or a response that trickles on too long.
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from manor.host.kernel import namespaces, process
from manor.host.kernel.tcp_diagnostics import TcpSocket, list_sockets, open_channel, reset
from manor.host.lithos_files.state import Drain, Record
from manor.lithos.network.draining import Connection, open_connections
from manor.lithos.network.streams import Stream, read_streams
from manor.lithos.policies import requests_within_s

QUIET_S: Final = 3.0  # a short-lived connection is not silent or reused for longer, like those of the ingress
LONG_POLL_S: Final = 5.0  # how long requests on persistent connections are awaited
_SHORT_STREAM_S: Final = 1.5  # a younger one counts as a request, since some APIs send a single response as events
_TRANSFER_BYTES_PER_S: Final = 256  # anything slower is a trickle
_STALLED_S: Final = 10.0


class Traffic(NamedTuple):
    """A connection, and the bytes that it has moved in the `drained_s` since the drain first saw it."""

    connection: TcpSocket
    drained_s: float
    sent: int
    received: int

    @property
    def is_reused(self) -> bool:
        """Return whether both sides keep talking, as in a database session."""
        return self.sent > 0 and self.one_way_s < self.drained_s - QUIET_S

    @property
    def one_way_s(self) -> float:
        """Return for how long at least one side has been silent."""
        return max(self.connection.sent_age_s, self.connection.received_age_s)

    @property
    def silent_s(self) -> float:
        return min(self.connection.sent_age_s, self.connection.received_age_s)

    @property
    def is_moving(self) -> bool:
        """Return whether data flows, or waits for a slow client, which reads in rare bursts."""
        return (self.sent + self.received > 0 and self.silent_s < QUIET_S) or self.connection.bytes_unsent > 0

    @property
    def is_transfer(self) -> bool:
        """Return whether it is a download or upload that makes progress."""
        is_fast = self.sent + self.received >= _TRANSFER_BYTES_PER_S * self.drained_s and self.silent_s < _STALLED_S
        return not self.is_reused and (is_fast or self.connection.bytes_unsent > 0)

    @property
    def is_long_transfer(self) -> bool:
        """Return whether it is a transfer that has gone one way for longer than a reused connection would."""
        return self.one_way_s > QUIET_S and self.is_moving and self.is_transfer


def is_in_progress(traffic: Traffic, *, is_http: bool, overlaps: bool) -> bool:
    """Return whether a connection that has outlasted `drain-delay` carries one long request.

    Args:
        is_http: it may be from the ingress, which closes idle connections itself. Silence then means work.
        overlaps: nobody waits for the instance's exit. So it is no harm to await a client that only blocks on a queue.
    """
    if traffic.is_reused:
        return False
    if is_http or traffic.is_moving:
        return True
    return _has_open_request(traffic.connection) and (overlaps or not traffic.connection.bytes_sent)


def is_awaited(connection: TcpSocket, closed_s: float, *, is_persistent: bool, is_http: bool) -> bool:
    """Return whether the stop signal waits for a connection, `closed_s` after the instance was closed.

    One that is going to end by itself is awaited until then. One that is kept alive is awaited only while its client
    waits for a response, so that even a server without a graceful stop exits between two requests.

    Args:
        is_persistent: it has outlasted the drain, like a pooled connection, a WebSocket or a download.
        is_http: it may be from the ingress, which closes idle connections itself. Silence then means work.
    """
    if is_persistent:
        return _has_open_request(connection) and closed_s < LONG_POLL_S
    if _has_open_request(connection):
        return True
    is_reused = connection.received_age_s < closed_s - QUIET_S
    return not is_reused and (is_http or connection.sent_age_s < QUIET_S)


def _has_open_request(connection: TcpSocket) -> bool:
    if connection.is_busy or (connection.bytes_received and not connection.bytes_sent):
        return True
    return connection.received_age_s < connection.sent_age_s


class LastRequests:
    """The connections of one container, whose `files` list its streams. Create it when the drain begins. Blocking."""

    def __init__(self, record: Record, drain: Drain, files: Path | None = None) -> None:
        self._record = record
        self._drain = drain
        self._files = files
        self._first: dict[bytes, TcpSocket] = {}
        self._later: dict[bytes, tuple[float, TcpSocket]] = {}  # when and how the others were first seen
        self._trickling: set[bytes] = set()
        self.has_late_transfer = False
        if record.closed_at is None:
            with contextlib.suppress(OSError):
                self._first = {connection.id: connection for connection in self._connections()}

    def survey(self, containers: Collection[str], *, overlaps: bool) -> tuple[set[Connection], set[Connection]]:
        """Return the open connections other than streams, and those of them that `drain-delay` is too short for.

        A paused service's instance still takes connections. `has_late_transfer` says whether one is a long transfer.

        Args:
            containers: the addresses of clients that are not the ingress.
        """
        now = process.boottime()
        has_time = now - self._drain.since < requests_within_s(self._record, self._drain)
        self.has_late_transfer = False
        try:
            connections = self._without_streams()
        except OSError:  # the container has exited, or the kernel has no sock_diag
            listed = open_connections(self._record, self._drain)
            return listed, {found for found in listed if has_time and found.port in self._drain.request_ports}
        late = (connection for connection in connections if connection.id not in self._first)
        self._later = {connection.id: self._later.get(connection.id, (now, connection)) for connection in late}
        requests = []
        for connection in connections:
            traffic = self._traffic(connection, now)
            is_http = connection.port in self._drain.request_ports and str(connection.peer) not in containers
            if not is_in_progress(traffic, is_http=is_http, overlaps=overlaps):
                continue
            if connection.id in self._later and traffic.is_long_transfer:
                self.has_late_transfer = True
            if has_time or traffic.is_transfer:
                requests.append(connection)
                self._trickling.discard(connection.id)
            elif connection.id in self._first and not _has_open_request(connection):
                self._trickling.add(connection.id)
        return set(map(_key, connections)), set(map(_key, requests))

    def finish(self, closed_at: float, silence_s: float = math.inf) -> bool:
        """Return whether it is time for the stop signal, once the container is closed for a pause.

        New clients wait meanwhile. So after `silence_s`, only responses that are still being sent are awaited.
        """
        closed_s = process.boottime() - closed_at
        try:
            connections = self._without_streams()
        except OSError:
            return closed_s >= silence_s or not open_connections(self._record, self._drain)
        if closed_s >= silence_s:
            connections = [connection for connection in connections if connection.sent_age_s < QUIET_S]
        return not any(
            is_awaited(
                connection,
                closed_s,
                is_persistent=connection.id in self._first,
                is_http=connection.port in self._drain.request_ports,
            )
            for connection in connections
            if not connection.is_half_closed
        )

    def end_streams(self) -> int:
        """Reset the streams, and return how many there were. Raises OSError."""
        count = 0
        streams = self._streams()
        for channel, connections in self._by_namespace():
            now = process.boottime()
            for connection in connections:
                if connection.id in self._trickling or _is_stream(connection, streams, now):
                    with contextlib.suppress(FileNotFoundError):  # it has ended meanwhile
                        reset(channel, connection)
                        count += 1
        return count

    def _traffic(self, connection: TcpSocket, now: float) -> Traffic:
        seen_at, first = self._later.get(connection.id) or (self._drain.since, self._first[connection.id])
        sent = connection.bytes_sent - first.bytes_sent
        received = connection.bytes_received - first.bytes_received
        return Traffic(connection, now - seen_at, sent, received)

    def _streams(self) -> dict[str, Stream]:
        return {} if self._files is None else read_streams(self._files)

    def _without_streams(self) -> list[TcpSocket]:
        streams = self._streams()
        connections = self._connections()
        now = process.boottime()
        return [connection for connection in connections if not _is_stream(connection, streams, now)]

    def _connections(self) -> list[TcpSocket]:
        return [connection for _, connections in self._by_namespace() for connection in connections]

    def _by_namespace(self) -> Iterator[tuple[socket.socket, list[TcpSocket]]]:
        record = self._record
        with namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", open_channel) as channel:
            yield channel, list(_inbound(channel, set(self._drain.ports), on_any_port=record.address is not None))
        if record.ports:  # lithos holds these in the node's namespace
            with open_channel() as channel:
                ports = {int(address.rpartition(":")[2]) for address in record.ports}
                yield channel, list(_inbound(channel, ports, on_any_port=False))


def _key(connection: TcpSocket) -> Connection:
    return Connection(connection.port, connection.id.hex())


def _is_stream(connection: TcpSocket, streams: dict[str, Stream], now: float) -> bool:
    stream = streams.get(connection.id.hex())
    return stream is not None and now - stream.began_at >= _SHORT_STREAM_S and stream.is_still_on(connection, now)


def _inbound(channel: socket.socket, ports: set[int], *, on_any_port: bool) -> Iterator[TcpSocket]:
    sockets = [found for found in list_sockets(channel, with_half_closed=True) if not found.is_loopback]
    if on_any_port:
        ports = ports | {found.port for found in sockets if found.is_listening}
    return (found for found in sockets if found.port in ports and not found.is_listening)
