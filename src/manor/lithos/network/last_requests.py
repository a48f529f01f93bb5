"""Let the last instance of a paused service finish its requests, once it is closed to new connections.

Clients are waiting by then, so only a request in progress is worth any time. Without knowing the protocol, that is a
connection on which the client has spoken last. A keep-alive connection is reset between two requests: its client then
opens a new one, which waits, instead of sending a request to a process that is about to exit.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

from manor.kernel import namespaces, process
from manor.kernel.tcp_diagnostics import TcpSocket, list_sockets, open_channel, reset_if_unchanged
from manor.lithos.formats.state import Drain, Record
from manor.lithos.network.draining import open_connections

QUIET_S: Final = 1.5  # a connection that is silent for this long after a response is idle
RESPONSE_GAP_S: Final = 0.02  # between the parts of one response
INGRESS_REUSE_S: Final = 3.0  # the ingress sends no request on an older connection
LONG_POLL_S: Final = 5.0  # how long a request on a persistent connection is awaited


class Handling(Enum):
    AWAIT = auto()
    RESET = auto()
    IGNORE = auto()  # it is left to the process and its stop signal


def handle_persistent(connection: TcpSocket, draining_s: float, closed_s: float) -> Handling:
    """Decide on a connection that has outlasted the drain: a pooled one, a WebSocket or a download."""
    is_reused = connection.received_age_s < draining_s
    if not is_reused and connection.sent_age_s < draining_s:
        return Handling.IGNORE  # a stream
    if _is_between_requests(connection):
        return Handling.RESET
    if closed_s >= LONG_POLL_S or _is_quiet(connection):
        return Handling.IGNORE
    return Handling.AWAIT


def handle_recent(connection: TcpSocket, closed_s: float, *, is_pooled: bool) -> Handling:
    """Decide on one that was opened during the drain. It gets time to end by itself, as most do."""
    is_reused = connection.received_age_s < closed_s - QUIET_S
    is_spare = is_pooled and _is_quiet(connection)
    if (is_reused or is_spare) and _is_between_requests(connection):
        return Handling.RESET
    return Handling.IGNORE if _is_quiet(connection) else Handling.AWAIT


def handle_http(connection: TcpSocket, closed_s: float) -> Handling:
    """Decide on a recent one that may be from the ingress. That closes idle ones itself, so silence means work."""
    is_reused = connection.received_age_s < closed_s - INGRESS_REUSE_S
    return Handling.RESET if is_reused and _is_between_requests(connection) else Handling.AWAIT


def _has_open_request(connection: TcpSocket) -> bool:
    if connection.is_busy or (connection.bytes_received and not connection.bytes_sent):
        return True
    return connection.received_age_s < connection.sent_age_s


def _is_quiet(connection: TcpSocket) -> bool:
    return not _has_open_request(connection) and connection.sent_age_s >= QUIET_S


def _is_between_requests(connection: TcpSocket) -> bool:
    """Return whether a connection is idle after a response.

    If both sides spoke within one tick, only the client's later ACK shows that the server was last.
    """
    if _has_open_request(connection) or connection.sent_age_s < RESPONSE_GAP_S:
        return False
    return min(connection.sent_age_s, connection.ack_age_s) < connection.received_age_s


class LastRequests:
    """The connections of one container. Create it when the drain begins. Blocking."""

    def __init__(self, record: Record, drain: Drain) -> None:
        self._record = record
        self._drain = drain
        self._persistent: set[bytes] = set()
        self._pooled_ports: set[int] = set()  # their clients are known to keep idle connections
        if record.closed_at is None:
            with contextlib.suppress(OSError):
                self._persistent = {connection.id for _, connection in self._connections()}

    def finish(self, closed_at: float) -> bool:
        """Reset the idle keep-alive connections, and return whether no request is in progress."""
        is_finished = True
        try:
            for channel, connection in self._connections():
                handling = self._handle(connection, closed_at, process.boottime())
                if handling is Handling.AWAIT:
                    is_finished = False
                elif handling is Handling.RESET:
                    with contextlib.suppress(OSError):  # it has ended, or the kernel cannot do this
                        reset_if_unchanged(channel, connection)
                        self._pooled_ports.add(connection.port)
                        is_finished = False
        except OSError:  # the container has exited, or the kernel has no sock_diag
            return not open_connections(self._record, self._drain)
        return is_finished

    def _handle(self, connection: TcpSocket, closed_at: float, now: float) -> Handling:
        if connection.id in self._persistent:
            return handle_persistent(connection, now - self._drain.since, now - closed_at)
        if connection.port in self._drain.request_ports:
            return handle_http(connection, now - closed_at)
        return handle_recent(connection, now - closed_at, is_pooled=connection.port in self._pooled_ports)

    def _connections(self) -> Iterator[tuple[socket.socket, TcpSocket]]:
        record = self._record
        with namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", open_channel) as channel:
            yield from _inbound(channel, set(self._drain.ports), on_any_port=record.address is not None)
        if record.ports:  # lithos holds these in the node's namespace
            with open_channel() as channel:
                ports = {int(address.rpartition(":")[2]) for address in record.ports}
                yield from _inbound(channel, ports, on_any_port=False)


def _inbound(
    channel: socket.socket, ports: set[int], *, on_any_port: bool
) -> Iterator[tuple[socket.socket, TcpSocket]]:
    sockets = [found for found in list_sockets(channel) if not found.is_loopback]
    if on_any_port:
        ports = ports | {found.port for found in sockets if found.is_listening}
    for found in sockets:
        if found.port in ports and not found.is_listening:
            yield channel, found
