"""Copy and measure files that may be sparse."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import IO

from manor.kernel.holes import BLOCK_BYTES as BLOCK_BYTES
from manor.kernel.holes import copy_content as copy_content
from manor.kernel.holes import has_holes, is_zeros


def write_sparse(source: IO[bytes], target: IO[bytes], observe: Callable[[bytes], object] | None = None) -> None:
    """Copy a stream into a new file, seeking over blocks of zeros. `observe` is called with every block."""
    while block := source.read(BLOCK_BYTES):
        if observe is not None:
            observe(block)
        if is_zeros(block):
            target.seek(len(block), os.SEEK_CUR)
        else:
            target.write(block)
    target.truncate()


def stored_size(status: os.stat_result) -> int:
    """Return a file's size without its holes."""
    return status.st_blocks * 512 if has_holes(status) else status.st_size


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
