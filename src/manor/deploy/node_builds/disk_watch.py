"""Notice from inside the sandbox that a build has filled its disk.

Programs report that in many ways or not at all, and delete their files when they fail. So the free space is sampled.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.image_delivery.build_protocol import CONFIG

_SAMPLE_EVERY_S: Final = 0.02
# About what a build can use up between two samples.
_FREE_BYTES_MIN: Final = 16 << 20
_FREE_INODES_MIN: Final = 1000


def is_full(disk: Path) -> bool:
    status = os.statvfs(disk)
    return status.f_bavail * status.f_frsize < _FREE_BYTES_MIN or status.f_favail < _FREE_INODES_MIN


@contextlib.contextmanager
def watch_disk(disk: Path) -> Iterator[threading.Event]:
    """Yield an event that is set once the disk has been full."""
    was_full = threading.Event()
    is_finished = threading.Event()

    def sample() -> None:
        while not is_finished.wait(_SAMPLE_EVERY_S):
            if is_full(disk):
                was_full.set()

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield was_full
    finally:
        is_finished.set()


def describe_limit(disk: Path) -> str:
    size = shutil.disk_usage(disk).total / (1 << 30)
    return f"the project's build disk of {size:.1f} GiB is full (raise `disk` in {CONFIG} on this node)"
