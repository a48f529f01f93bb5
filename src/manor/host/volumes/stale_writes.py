"""Detect writes to a stale copy. lithos looks for them, because that takes root, and verwalter reports its findings."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import write_whole

CLOCK_SKEW_MS: Final = 5_000  # between the leader and this node; more is a problem of its own
# This is later than any time that it is compared with.
_UNKNOWN_MS: Final = 2**53


def find_last_write(copy: Path) -> int:
    """Return when anything in a directory last changed, in ms; 0 if it does not exist.

    This compares ctime, which no program can set, and which also shows a deletion in the parent directory.
    What cannot be read may have changed.
    """
    last_ns = 0
    waiting = [str(copy)]
    while waiting:
        directory = waiting.pop()
        try:
            last_ns = max(last_ns, os.lstat(directory).st_ctime_ns)
            with os.scandir(directory) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
                    else:
                        last_ns = max(last_ns, entry.stat(follow_symlinks=False).st_ctime_ns)
        except FileNotFoundError:  # there is no copy, or it is being deleted
            continue
        except OSError:
            return _UNKNOWN_MS
    return last_ns // 1_000_000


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


def read_last_writes(path: Path) -> dict[str, int]:
    """Return when each stale copy was last written whose volume has got other content since, by `SANDBOX/NAME`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except (OSError, msgspec.MsgspecError):
        return {}


def publish_last_writes(path: Path, times: dict[str, int]) -> None:
    """Replace these times. Raises OSError."""
    if not times:
        path.unlink(missing_ok=True)
    elif times != read_last_writes(path):
        write_whole(path, msgspec.json.encode(times))
