"""HTTP pipelining: several requests on one connection, sent before the first response is read."""

from __future__ import annotations

import contextlib
import http.client
import io
import socket
from typing import Final

# After a request with this header fails, the agent closes the connection, and drops those that follow on it.
STOP_ON_FAILURE: Final = "Manor-Stop-On-Failure"


class _SharedReader(io.BufferedReader):
    def close(self) -> None:
        """Stay open: the buffer may have the next response."""


class SharedSocket:
    """Stands in for the socket of several `http.client` connections, each of which allows one request at a time."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._reader: _SharedReader | None = None
        self._unsent: list[bytes] = []

    def exchange(self, like: http.client.HTTPConnection) -> http.client.HTTPConnection:
        """Return a connection for one request."""
        connection = http.client.HTTPConnection(like.host, like.port)
        connection.sock = self
        return connection

    def sendall(self, data: bytes) -> None:
        self._unsent.append(data)

    def makefile(self, _mode: str) -> io.BufferedReader:
        """Send the requests, if this is the first response, and return the reader."""
        if self._reader is None:
            # The first read reports a lost connection. From here, Python would also print a traceback of its own.
            with contextlib.suppress(ConnectionError):
                self._socket.sendall(b"".join(self._unsent))
            self._reader = _SharedReader(self._socket.makefile("rb", buffering=0))
        return self._reader

    def close(self) -> None:
        """Do nothing: `http.client` calls this before it has read a last response."""

    def release(self) -> None:
        """Leave the socket to its owner."""
        if self._reader is not None:
            self._reader.raw.close()
