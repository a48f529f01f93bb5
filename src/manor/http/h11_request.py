"""Validate a request that h11 has parsed, and decompress its body. No I/O."""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any, Final

import h11

from manor.http.limits import HEADER_FIELD_BYTES_MAX, KIB
from manor.http.pipeline import BrokenBody

INFLATED_PIECE_BYTES: Final = 64 * KIB


class Headers(Mapping[str, str]):
    """A case-insensitive view of a dictionary with lower-case keys."""

    def __init__(self, values: dict[str, str]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def get(self, name: str, default: Any = None) -> Any:
        return self._values.get(name.lower(), default)

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class ParsedHead:
    """The pipeline's `RequestHead`. Of a repeated header, the first value counts."""

    secure = False

    def __init__(self, event: h11.Request, remote: str) -> None:
        """Raises h11.RemoteProtocolError for what h11 tolerates and this server does not."""
        if event.http_version not in (b"1.1", b"1.0"):
            raise h11.RemoteProtocolError("Bad status line; expected HTTP/1.1")
        if len(event.target) > HEADER_FIELD_BYTES_MAX:
            raise h11.RemoteProtocolError(f"the URL has more than {HEADER_FIELD_BYTES_MAX} bytes; use POST")
        self.raw_headers = event.headers.raw_items()
        values: dict[str, str] = {}
        for name, value in self.raw_headers:
            if len(name) > HEADER_FIELD_BYTES_MAX or len(value) > HEADER_FIELD_BYTES_MAX:
                raise h11.RemoteProtocolError(f"a header has more than {HEADER_FIELD_BYTES_MAX} bytes")
            values.setdefault(name.decode().lower(), value.decode("utf-8", "replace"))
        is_chunked, length = "transfer-encoding" in values, values.get("content-length")
        if is_chunked and length is not None:  # a proxy might frame the body differently
            raise h11.RemoteProtocolError("both Transfer-Encoding and Content-Length")
        self.method = event.method.decode()
        self.raw_path = event.target.decode()
        if self.raw_path.startswith("http://"):  # the absolute form
            self.raw_path = "/" + self.raw_path.removeprefix("http://").partition("/")[2]
        self.remote = remote
        self.headers = Headers(values)
        self.content_length = None if length is None else int(length)
        self.body_exists = is_chunked or bool(self.content_length)
        self.keep_alive = event.http_version == b"1.1" and "close" not in values.get("connection", "").lower()


async def inflate(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Decompress gzip or deflate in bounded steps, so that the reader can stop at its limit. Raises BrokenBody."""
    stream = None
    try:
        async for piece in pieces:
            if stream is None:
                has_header = piece[0] == 0x1F or piece[0] & 0x0F == zlib.DEFLATED  # some clients send raw deflate
                stream = zlib.decompressobj(32 + zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
            while plain := stream.decompress(piece, INFLATED_PIECE_BYTES):
                yield plain
                piece = stream.unconsumed_tail
            if stream.unused_data:
                raise BrokenBody
    except zlib.error as error:
        raise BrokenBody from error
    if stream is not None and not stream.eof:
        raise BrokenBody
