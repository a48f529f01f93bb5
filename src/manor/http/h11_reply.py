"""Prepare a reply for the wire: static files, compression and the header block."""

from __future__ import annotations

import asyncio
import mimetypes
import os
import re
import time
import zlib
from collections.abc import Mapping
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path
from typing import Final

from manor.http.limits import READ_AT_ONCE_BYTES_MAX
from manor.http.pipeline import Reply, parse_etags

_REASONS: Final = {status.value: status.phrase for status in HTTPStatus}
_WINDOW_BITS: Final = {"gzip": 16 + zlib.MAX_WBITS, "deflate": zlib.MAX_WBITS}
_RANGE: Final = re.compile(r"bytes=(?:([0-9]{1,18})-([0-9]{0,18})|-([0-9]{1,18}))")


async def serialise(reply: Reply, request: Mapping[str, str], *, keep_alive: bool) -> tuple[bytes, bytes]:
    """Return the header block and the body that answer a request with the headers `request`."""
    status, headers = reply.status, reply.headers
    if isinstance(reply.body, Path):
        status, body = await asyncio.to_thread(_read_file, reply.body, status, headers, request)
    else:
        body = reply.body
    if reply.is_compressible:
        accepted = request.get("Accept-Encoding", "").lower()
        if coding := "gzip" if "gzip" in accepted else "deflate" if "deflate" in accepted else "":
            headers["Content-Encoding"] = coding
            arguments, is_long = (body, zlib.Z_BEST_SPEED, _WINDOW_BITS[coding]), len(body) > READ_AT_ONCE_BYTES_MAX
            body = await asyncio.to_thread(zlib.compress, *arguments) if is_long else zlib.compress(*arguments)
    if status in (204, 304):
        body = b""
    else:
        headers["Content-Length"] = str(len(body))
    headers["Date"] = _http_date(int(time.time()))
    if not keep_alive:
        headers["Connection"] = "close"
    lines = [f"HTTP/1.1 {status} {_REASONS.get(status, '')}", *map(": ".join, headers.items()), "", ""]
    if not "".join(lines).isprintable():
        raise ValueError("a response header contains a control character")
    return "\r\n".join(lines).encode(), body


def _read_file(path: Path, status: int, headers: dict[str, str], request: Mapping[str, str]) -> tuple[int, bytes]:
    """Answer a plain, conditional or range request for a file that fits in memory. Adds to `headers`."""
    try:
        with path.open("rb") as file:
            facts = os.fstat(file.fileno())
            etag, modified = f'"{facts.st_mtime_ns:x}-{facts.st_size:x}"', _http_date(int(facts.st_mtime))
            headers |= {"ETag": etag, "Last-Modified": modified, "Accept-Ranges": "bytes"}
            if {"*", etag}.isdisjoint(parse_etags(request.get("If-Match", "*"))):
                return 412, b""
            cached = request.get("If-None-Match")
            if {"*", etag} & set(parse_etags(cached)) if cached else request.get("If-Modified-Since") == modified:
                return 304, b""
            body = file.read()
    except OSError as error:
        return 403 if isinstance(error, PermissionError) else 404, b""
    headers.setdefault("Content-Type", mimetypes.types_map.get(path.suffix, "application/octet-stream"))
    wanted = _RANGE.fullmatch(request.get("Range", ""))
    if wanted is None or request.get("If-Range", etag) not in (etag, modified):
        return status, body
    first, last, suffix = wanted.groups()
    start = int(first) if first else max(0, len(body) - int(suffix))
    part = body[start : int(last) + 1 if last else None]
    span = f"{start}-{start + len(part) - 1}" if part else "*"
    headers["Content-Range"] = f"bytes {span}/{len(body)}"
    return 206 if part else 416, part


@lru_cache(1)
def _http_date(seconds: int) -> str:
    weekday, month, day, clock, year = time.asctime(time.gmtime(seconds)).split()  # English in every locale
    return f"{weekday}, {day:0>2} {month} {year} {clock} GMT"
