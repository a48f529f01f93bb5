"""Run the programs of Ceph and of the file system."""

from __future__ import annotations

import subprocess
from collections.abc import Collection
from pathlib import Path

from manor.config.errors import ManorError
from manor.config.program_errors import last_errors, without_middle


class StorageError(ManorError):
    """An operation on replicated storage has failed. It may succeed later."""


def run(*words: str | Path, stdin: str = "", within_s: float | None = 120.0, tolerated: Collection[int] = ()) -> str:
    """Return standard output. Raises StorageError, OSError."""
    try:
        done = subprocess.run(
            words, input=stdin, capture_output=True, text=True, errors="replace", timeout=within_s, cwd="/"
        )
    except subprocess.TimeoutExpired:
        raise StorageError(f"{words[0]} has not finished in {within_s:.0f} s") from None
    if done.returncode != 0 and done.returncode not in tolerated:
        cause = without_middle(last_errors(done.stderr or done.stdout, 2), 250)
        raise StorageError(cause or f"{words[0]}: exit status {done.returncode}")
    return done.stdout
