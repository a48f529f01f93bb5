"""The client of HTTP health checks: send one GET and read the response, so that the server sees no broken pipe.

Only the final status code counts. Headers that h11 rejects, and a body that is slow, endless or cut short, do not fail
a check: a false failure restarts a service that its real clients are content with.
"""

from __future__ import annotations

import asyncio
import contextlib
import string
from typing import Final
from urllib.parse import quote

import h11

HEADER_BYTES_MAX: Final = 2**19
READ_BYTES: Final = 2**14
READS_MAX: Final = 1024  # of a body that is no longer parsed
EVENTS_MAX: Final = 4096  # bounds the CPU time that tiny chunks can cost the master
BODY_WAIT_S: Final = 5.0


async def fetch_status(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str, path: str, deadline: float
) -> int:
    """Return the status of a GET. `deadline` is in event loop time. Raises OSError, or ValueError if it is not HTTP."""
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEADER_BYTES_MAX)
    name = host if host.isascii() else host.encode("idna").decode()
    headers = [("Host", name), ("User-Agent", "lithos"), ("Accept", "*/*"), ("Connection", "close")]
    try:
        request = h11.Request(method="GET", target=quote(path, safe=string.punctuation), headers=headers)
    except h11.LocalProtocolError as error:
        raise ValueError(f"cannot send this request: {error}") from None
    writer.write(connection.send(request) + connection.send(h11.EndOfMessage()))
    async with asyncio.timeout_at(deadline):
        status = await _read_status(connection, reader)
    with contextlib.suppress(OSError):  # includes TimeoutError
        async with asyncio.timeout_at(min(deadline, asyncio.get_running_loop().time() + BODY_WAIT_S)):
            await _discard_body(connection, reader)
    return status


async def _read_status(connection: h11.Connection, reader: asyncio.StreamReader) -> int:
    """Read up to the final response's headers, skipping 1xx responses."""
    head = b""
    for _ in range(EVENTS_MAX):
        try:
            event = connection.next_event()
        except h11.RemoteProtocolError:
            if not head:
                raise ValueError("connection closed without a response") from None
            return parse_status_line(head.lstrip().partition(b"\n")[0])
        if isinstance(event, h11.Response):
            return event.status_code
        if isinstance(event, h11.InformationalResponse):
            head = connection.trailing_data[0]
        else:
            connection.receive_data(data := await reader.read(READ_BYTES))
            head = (head + data)[:READ_BYTES]
    raise ValueError("the response headers never end")


async def _discard_body(connection: h11.Connection, reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(h11.RemoteProtocolError):
        for _ in range(EVENTS_MAX):
            event = connection.next_event()
            if isinstance(event, h11.EndOfMessage):
                return
            if event is h11.NEED_DATA:
                connection.receive_data(await reader.read(READ_BYTES))
    for _ in range(READS_MAX):  # the end is unknown, so wait for the server to close
        if not await reader.read(READ_BYTES):
            return


def parse_status_line(line: bytes) -> int:
    """Return the code of a status line such as `HTTP/1.1 200 OK`, whatever its version. Raises ValueError."""
    connection = h11.Connection(h11.CLIENT)
    connection.receive_data(b" ".join([b"HTTP/1.1", *line.split()[1:2]]) + b"\r\n\r\n")
    with contextlib.suppress(h11.RemoteProtocolError):
        event = connection.next_event()
        if line.startswith(b"HTTP/") and isinstance(event, h11.Response | h11.InformationalResponse):
            return event.status_code
    raise ValueError("the response is not HTTP")
