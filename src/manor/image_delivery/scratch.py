"""Temporary directories of a push. Each is locked while in use, so the next push can remove those of a killed one."""

from __future__ import annotations

import contextlib
import fcntl
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel.files import locked_directory, remove_tree

PREFIX: Final = "manor-upload-"
LOCKED_WITHIN_S: Final = 60.0  # a new, empty directory may be about to be locked


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """A directory with mode 0700."""
    with tempfile.TemporaryDirectory(prefix=PREFIX, ignore_cleanup_errors=True) as name, locked_directory(Path(name)):
        yield Path(name)


def remove_abandoned_scratch() -> None:
    for path in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError), locked_directory(path, fcntl.LOCK_EX | fcntl.LOCK_NB):
            status = path.lstat()
            if status.st_uid == os.geteuid() and (os.listdir(path) or time.time() - status.st_mtime > LOCKED_WITHIN_S):
                remove_tree(path)
