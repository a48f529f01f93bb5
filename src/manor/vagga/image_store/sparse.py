"""Copy and measure files that may be sparse."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

BLOCK_BYTES: Final = 1 << 16
_ZEROS: Final = bytes(BLOCK_BYTES)


def write_sparse(source: IO[bytes], target: IO[bytes], observe: Callable[[bytes], object] | None = None) -> None:
    """Copy a stream into a new file, seeking over blocks of zeros. `observe` is called with every block."""
    while block := source.read(BLOCK_BYTES):
        if observe is not None:
            observe(block)
        if block == _ZEROS:
            target.seek(BLOCK_BYTES, os.SEEK_CUR)
        else:
            target.write(block)
    target.truncate()


def copy_content(source: str | Path, target: str | Path) -> None:
    """Copy a regular file's content, in the kernel unless it has holes."""
    status = os.stat(source)
    if stored_size(status) == status.st_size:
        shutil.copyfile(source, target)
        return
    with open(source, "rb") as original, open(target, "wb") as copy:
        write_sparse(original, copy)


def stored_size(status: os.stat_result) -> int:
    """Return a file's size without its holes."""
    allocated = status.st_blocks * 512
    return allocated if allocated + BLOCK_BYTES <= status.st_size else status.st_size


def size_of(path: Path) -> int:
    """Sum the sizes of the readable files in a tree. A hard-linked file counts in proportion."""
    total = 0
    for directory, _, names in os.walk(path):
        for name in names:
            try:
                status = os.lstat(f"{directory}/{name}")
                total += stored_size(status) // status.st_nlink
            except OSError:
                continue
    return total
