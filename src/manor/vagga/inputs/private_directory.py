"""Temporary directories for secrets, in memory where possible.

Each is locked while in use, so that the next build can delete those of a killed one.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

MEMORY: Final = "/dev/shm"
PREFIX: Final = "vagga-secrets-"


@contextlib.contextmanager
def private_directory() -> Iterator[Path]:
    import tempfile

    remove_abandoned()
    path = tempfile.mkdtemp(prefix=PREFIX, dir=_parent())
    with _opened(path) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield Path(path)
        finally:
            shutil.rmtree(path, ignore_errors=True)


def remove_abandoned() -> None:
    """Delete this user's directories that no process has locked. An empty one may be about to be locked."""
    for path in Path(_parent()).glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError), _opened(path) as descriptor:
            if os.fstat(descriptor).st_uid == os.geteuid() and os.listdir(descriptor):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)


def _parent() -> str:
    if os.access(MEMORY, os.W_OK):
        return MEMORY
    import tempfile

    return tempfile.gettempdir()


@contextlib.contextmanager
def _opened(path: str | Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
