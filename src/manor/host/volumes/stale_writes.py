"""Detect writes to a stale copy. lithos looks for them, because that takes root, and verwalter reports its findings."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import write_whole

CLOCK_SKEW_MS: Final = 5_000  # between the leader and this node; more is a problem of its own


def is_written_after(copy: Path, left_at_ms: int) -> bool:
    """Return whether anything in a directory has changed since its volume left this node.

    This compares ctime, which no program can set, and which also shows a deletion in the parent directory.
    What cannot be read may have changed.
    """
    limit_ns = (left_at_ms + CLOCK_SKEW_MS) * 1_000_000
    waiting = [str(copy)]
    while waiting:
        directory = waiting.pop()
        try:
            if os.lstat(directory).st_ctime_ns > limit_ns:
                return True
            with os.scandir(directory) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
                    elif entry.stat(follow_symlinks=False).st_ctime_ns > limit_ns:
                        return True
        except FileNotFoundError:  # there is no copy, or it is being deleted
            continue
        except OSError:
            return True
    return False


def read_written_copies(path: Path) -> list[str]:
    """Return the stale copies that were written to, as `SANDBOX/NAME`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[str])
    except (OSError, msgspec.MsgspecError):
        return []


def publish_written_copies(path: Path, keys: list[str]) -> None:
    """Replace the list. Raises OSError."""
    if not keys:
        path.unlink(missing_ok=True)
    elif keys != read_written_copies(path):
        write_whole(path, msgspec.json.encode(keys))
