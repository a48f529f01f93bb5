"""Read a dump that may be packed with gzip, and tell whether it is complete."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.data.backup.model import BackupFailed
from manor.host.databases.dump_check import GZIP_MAGIC, DumpCheck, IncompleteDump

HEAD_BYTES: Final = 1 << 16


def read_head(dump: Path) -> bytes:
    with _opened(dump) as content:
        return content.read(HEAD_BYTES)


def read_blocks(dump: Path) -> Iterator[bytes]:
    with _opened(dump) as content:
        while block := content.read(1 << 20):
            yield block


def require_complete(dump: Path) -> None:
    """Check a dump again before it is loaded: a disk may have damaged it, or 1.0.0 or earlier stored it unchecked."""
    check = DumpCheck()
    try:
        with dump.open("rb") as file:
            while block := file.read(HEAD_BYTES):
                check.write(block)
        check.finish()
    except IncompleteDump as error:
        raise BackupFailed("method", f"{error}; use another backup") from error


def unpack(dump: Path) -> None:
    """Replace a packed dump with its content."""
    with unpacked_copy(dump) as unpacked:
        os.replace(unpacked, dump)


@contextlib.contextmanager
def unpacked_copy(dump: Path) -> Iterator[Path]:
    """Yield a temporary file with the content of a packed dump, or else the dump itself."""
    if not _is_packed(dump):
        yield dump
        return
    unpacked = dump.with_name("unpacked")
    try:
        with unpacked.open("wb") as file:
            file.writelines(read_blocks(dump))
        yield unpacked
    finally:
        unpacked.unlink(missing_ok=True)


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
