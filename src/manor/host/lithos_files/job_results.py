"""The exit statuses that `lithos_cmd --keep-result` leaves for verwalter: one file for each run, named by its id."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_whole

KEPT_S: Final = 86_400


def write_job_result(directory: Path, job: str, status: int) -> None:
    """Store a run's exit status, and delete those of earlier days. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o755)  # whatever the umask is
    write_whole(directory / job, b"%d\n" % status)
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):  # another run has deleted it
            if path.stat().st_mtime < time.time() - KEPT_S:
                path.unlink()


def read_job_result(directory: Path, job: str) -> int | None:
    """Return a run's exit status, or None if it has left none. Needs no root."""
    try:
        return int((directory / job).read_bytes())
    except (FileNotFoundError, ValueError):
        return None
