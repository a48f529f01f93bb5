"""Tell whether a service has changed its kept writable layer, in which manor puts files and mount points too."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import stat
from pathlib import Path
from typing import Final

from manor.host.kernel.files import closing_fd
from manor.host.kernel.live_tree import walk_tree
from manor.lithos.instance.image_layers import UPPER

# This attribute of a layer has the number and the digest of the files with which its first container started.
_FIRST_FILES: Final = "trusted.manor.first-files"


def record_first_files(layer: Path) -> None:
    """Record the files of a mounted layer, unless an earlier start has. Without a record, it counts as written."""
    with contextlib.suppress(OSError):
        if _FIRST_FILES not in os.listxattr(layer):
            os.setxattr(layer, _FIRST_FILES, _describe(layer))


def is_unwritten(layer: Path) -> bool:
    """Return whether a layer is mounted, and has the files that it had before its first container started."""
    try:
        first = os.getxattr(layer, _FIRST_FILES)
        return first == _describe(layer, limit=int(first.split()[0]) + 1)
    except OSError:
        return False


def _describe(layer: Path, limit: int | None = None) -> bytes:
    """Return the number of files and their digest. A temporary file that has gone leaves no trace in either."""
    with closing_fd(os.open(layer / UPPER, os.O_PATH | os.O_CLOEXEC)) as upper:
        files = sorted(
            (path, status.st_mode, *(() if stat.S_ISDIR(status.st_mode) else (status.st_size, status.st_mtime_ns)))
            for path, status in itertools.islice(walk_tree(upper), limit)
        )
    return f"{len(files)} {hashlib.sha256(repr(files).encode()).hexdigest()}".encode()
