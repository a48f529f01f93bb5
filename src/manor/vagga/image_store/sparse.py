"""Copy and measure files that may be sparse."""

from __future__ import annotations

import os
from pathlib import Path

from manor.host.kernel.holes import has_holes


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
