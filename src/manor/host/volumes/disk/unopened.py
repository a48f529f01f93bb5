"""Mark content that was restored or loaded, until a database server first opens it.

The mark has the inode of the content's top directory, which the swap keeps. So it counts only after that swap.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from manor.host.kernel.files import write_whole


def mark_unopened(volume: Path, staged: Path) -> None:
    write_whole(_mark_of(volume), str(staged.stat().st_ino).encode())


def is_unopened(volume: Path) -> bool:
    try:
        return _mark_of(volume).read_text() == str(volume.stat().st_ino)
    except OSError:
        return False


def mark_opened(volume: Path) -> None:
    with contextlib.suppress(OSError):  # the check is then repeated at the next start
        _mark_of(volume).unlink()


def _mark_of(volume: Path) -> Path:
    return volume.parent / ".incoming" / volume.name / "unopened"
