"""Let the last instance of a paused service finish its requests, once it is closed to new connections.

Without knowing the protocol, nothing tells the end of a response from a gap in it. So lithos closes no connection: it
only chooses the moment of the stop signal, and leaves what is still open to the server's graceful stop.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from typing import Final

from manor.kernel import namespaces, process
from manor.kernel.tcp_diagnostics import TcpSocket, list_sockets, open_channel
from manor.lithos.formats.state import Drain, Record
from manor.lithos.network.draining import open_connections

QUIET_S: Final = 3.0  # a short-lived connection is not silent or reused for longer, like those of the ingress
LONG_POLL_S: Final = 5.0  # how long requests on persistent connections are awaited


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
    """The connections of one container. Create it when the drain begins. Blocking."""

    def __init__(self, record: Record, drain: Drain) -> None:
        self._record = record
        self._drain = drain
        self._persistent: set[bytes] = set()
        if record.closed_at is None:
            with contextlib.suppress(OSError):
                self._persistent = {connection.id for connection in self._connections()}

    def finish(self, closed_at: float) -> bool:
        """Return whether it is time for the stop signal."""
        try:
            connections = self._connections()
        except OSError:  # the container has exited, or the kernel has no sock_diag
            return not open_connections(self._record, self._drain)
        closed_s = process.boottime() - closed_at
        return not any(
            is_awaited(
                connection,
                closed_s,
                is_persistent=connection.id in self._persistent,
                is_http=connection.port in self._drain.request_ports,
            )
            for connection in connections
        )

    def _connections(self) -> list[TcpSocket]:
        record = self._record
        with namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", open_channel) as channel:
            connections = list(_inbound(channel, set(self._drain.ports), on_any_port=record.address is not None))
        if record.ports:  # lithos holds these in the node's namespace
            with open_channel() as channel:
                ports = {int(address.rpartition(":")[2]) for address in record.ports}
                connections += _inbound(channel, ports, on_any_port=False)
        return connections


def _inbound(channel: socket.socket, ports: set[int], *, on_any_port: bool) -> Iterator[TcpSocket]:
    sockets = [found for found in list_sockets(channel) if not found.is_loopback]
    if on_any_port:
        ports = ports | {found.port for found in sockets if found.is_listening}
    return (found for found in sockets if found.port in ports and not found.is_listening)
