"""Read a dump that may be packed with gzip, and tell whether it is complete."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import re
import shutil
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.backup.model import BackupFailed

GZIP_MAGIC: Final = b"\x1f\x8b"
HEAD_BYTES: Final = 1 << 16
_TITLE_WITHIN_BYTES: Final = 200
_LAST_LINES: Final = {
    rb"(?m)^-- PostgreSQL database cluster dump$": b"\n-- PostgreSQL database cluster dump complete",
    rb"(?m)^-- PostgreSQL database dump$": b"\n-- PostgreSQL database dump complete",
    rb"(?m)^-- (MySQL|MariaDB) dump \d": b"\n-- Dump completed",
}


def read_head(dump: Path) -> bytes:
    with _opened(dump) as content:
        return content.read(HEAD_BYTES)


def require_complete(dump: Path) -> None:
    """A pipeline hides that its first command failed, and the first half of an SQL dump loads without an error."""
    if not (head := read_head(dump)[:_TITLE_WITHIN_BYTES]):
        raise BackupFailed("method", "the dump is empty")
    last_line = next((line for title, line in _LAST_LINES.items() if re.search(title, head)), None)
    if last_line is None:
        return
    window = b""
    with _opened(dump) as content:
        while last_line not in window:
            if not (block := content.read(HEAD_BYTES)):
                raise BackupFailed("method", "the dump is cut short, so its command had failed; use another backup")
            window = window[-len(last_line) :] + block


def unpack(dump: Path) -> None:
    """Replace a packed dump with its content."""
    if _is_packed(dump):
        with _opened(dump) as content, dump.with_name("unpacked").open("wb") as unpacked:
            shutil.copyfileobj(content, unpacked)
        os.replace(unpacked.name, dump)


def _is_packed(dump: Path) -> bool:
    with dump.open("rb") as file:
        return file.read(len(GZIP_MAGIC)) == GZIP_MAGIC


@contextlib.contextmanager
def _opened(dump: Path) -> Iterator[io.BufferedIOBase]:
    try:
        with gzip.open(dump) if _is_packed(dump) else dump.open("rb") as content:
            yield content
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise BackupFailed("method", f"the dump is damaged: {error}") from error
