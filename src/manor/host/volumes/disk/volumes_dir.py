"""The directory above a sandbox's volumes, which keeps the node's users from their files."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import Final

# Others may list volume names but not enter: on disk, the container's uid 999 or setuid root is the host's too.
VOLUMES_DIR_MODE: Final = 0o744


def make_volumes_dir(base: Path) -> None:
    """Create the directory, or close it to others: a disk that is mounted there brings its own mode and owner."""
    base.mkdir(mode=VOLUMES_DIR_MODE, parents=True, exist_ok=True)
    status = base.stat()
    if status.st_uid != os.geteuid():
        with contextlib.suppress(PermissionError):  # NFS may map root to another user
            os.chown(base, os.geteuid(), -1)
    if stat.S_IMODE(status.st_mode) != VOLUMES_DIR_MODE:
        base.chmod(VOLUMES_DIR_MODE)
