"""Find programs in an image."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import Final

from manor.host.kernel import rooted_paths

PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def find_program(root: Path, name: str, path: str, directory: str = "/") -> str | None:
    """Return the absolute path at which execvp would find a program inside `root`."""
    for entry in [""] if "/" in name else path.split(":"):
        place = os.path.join(directory, entry, name)
        with contextlib.suppress(OSError):
            mode = rooted_paths.stat_inside(root, place).st_mode
            if stat.S_ISREG(mode) and mode & 0o111:
                return place
    return None
