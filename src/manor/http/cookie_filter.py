"""Remove other clusters' tokens from a browser's requests.

The web UI keeps its token in a cookie, and a browser sends the cookies of 127.0.0.1 to every port there. So a tunnel
receives those of all other tunnels, present and past.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterator
from typing import Final

import msgspec

_CHUNK_BYTES: Final = 1 << 16
_HEAD_BYTES_MAX: Final = 1 << 20


class _Login(msgspec.Struct):
    token: str


class CookieFilter:
    """Passes only cookies that hold the cluster's saved token, or one that the user has signed in with here."""

    def __init__(self, token: str | None) -> None:
        self._tokens = {token.encode()} if token else set()

    def filter_requests(self, stream: io.BufferedIOBase) -> Iterator[bytes]:
        """Yield the bytes to forward of one HTTP/1 connection, until it ends or a request is malformed."""
        while head := _read_head(stream):
            headers = dict(map(_split_header, head[1:]))
            try:
                remaining = int(headers.get(b"content-length", b"0"))
            except ValueError:
                return
            yield b"".join(map(self._filter_header, head))
            if b"upgrade" in headers or b"transfer-encoding" in headers:  # a WebSocket, or not a browser
                yield from iter(lambda: stream.read1(_CHUNK_BYTES), b"")
            while remaining > 0 and (chunk := stream.read(min(remaining, _CHUNK_BYTES))):
                if head[0].startswith(b"POST /v1/login "):
                    self._remember_token(chunk)
                remaining -= len(chunk)
                yield chunk

    def _remember_token(self, body: bytes) -> None:
        with contextlib.suppress(msgspec.MsgspecError, UnicodeError):  # the node reports it
            self._tokens.add(msgspec.json.decode(body, type=_Login).token.strip().encode())

    def _filter_header(self, line: bytes) -> bytes:
        name, value = _split_header(line)
        if name != b"cookie":
            return line
        cookies = [cookie.strip() for cookie in value.split(b";")]
        allowed = [cookie for cookie in cookies if cookie.partition(b"=")[2] in self._tokens]
        return b"Cookie: %s\r\n" % b"; ".join(allowed) if allowed else b""


def _read_head(stream: io.BufferedIOBase) -> list[bytes]:
    """Return a request's lines, including the empty one; or none, if the head is incomplete or too long."""
    lines = []
    remaining = _HEAD_BYTES_MAX
    while line := stream.readline(remaining):
        lines.append(line)
        remaining -= len(line)
        if line in (b"\r\n", b"\n"):
            return lines
    return []


def _split_header(line: bytes) -> tuple[bytes, bytes]:
    name, _, value = line.partition(b":")
    return name.lower(), value.strip()
