"""Reserved space in `runtime-dir`, so that containers still restart after something has filled its filesystem."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

HEADROOM_BYTES: Final = 2**18  # the files of a dozen starts
STATUS_BYTES: Final = 512  # per instance, for a second copy of status.json
RELEASES: Final = 16  # whatever filled the filesystem may take released space too
SHARE_MAX: Final = 8  # at most an eighth of the filesystem


class SpaceReserve:
    """A preallocated file that shrinks when free space runs out, and grows back when there is plenty."""

    def __init__(self, runtime: Path, instances: int = 0) -> None:
        self._directory, self._file = runtime, runtime / "reserve"
        self._headroom = HEADROOM_BYTES + instances * STATUS_BYTES
        self._is_complete = False

    def balance(self) -> None:
        """Give up or take back reserved space before a write to the directory. Usually costs one system call."""
        with contextlib.suppress(OSError):  # the write that follows reports it
            space = os.statvfs(self._directory)
            free = space.f_bavail * space.f_frsize
            if free >= self._headroom and self._is_complete:
                return
            self._is_complete = False
            wanted = min(RELEASES * self._headroom, space.f_blocks * space.f_frsize // SHARE_MAX)
            with open(self._file, "ab", buffering=0) as file:
                if free < self._headroom:
                    file.truncate(max(0, file.tell() + free - self._headroom))
                elif free >= wanted + self._headroom:
                    os.posix_fallocate(file.fileno(), 0, wanted)
                    self._is_complete = True

    def remove(self) -> None:
        self._file.unlink(missing_ok=True)
