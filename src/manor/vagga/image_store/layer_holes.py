"""Give the sparse files in a builder's cache their holes back.

A layer is a tar archive without holes, so their zeros are written to every export, and to buildah's storage.
"""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from manor.host.kernel.holes import has_holes, is_zeros

RUN_BYTES: Final = 8 << 20  # shorter runs of zeros may be overlooked
PROBE_BYTES: Final = 1 << 16
CAPABILITIES: Final = "security.capability"


def restore_holes(new_layers: Iterable[Path], storage: Path, *, has_new_base: bool = False) -> None:
    """Dig holes in newly exported layers and in the storage. Contents and times do not change.

    The storage is searched only if such a layer has a long run of zeros, or for a new base, which is not exported.
    """
    if sum(dig_holes(str(layer)) for layer in new_layers) or has_new_base:
        for _, _, names, directory in os.fwalk(storage):
            for name in names:
                dig_holes(name, directory)


def dig_holes(path: str, directory: int | None = None) -> bool:
    """Return whether the file had a long run of zeros. A failure only costs disk space."""
    with contextlib.suppress(OSError):
        status = os.lstat(path, dir_fd=directory)
        if not stat.S_ISREG(status.st_mode) or status.st_size < RUN_BYTES or has_holes(status):
            return False
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=directory), "rb", buffering=0) as file:
            descriptor = file.fileno()
            is_privileged = status.st_mode & (stat.S_ISUID | stat.S_ISGID) or CAPABILITIES in os.listxattr(descriptor)
            if is_privileged or not _has_zeros(descriptor, status.st_size):  # a write drops set-id and caps
                return False
            command = ["fallocate", "--dig-holes", f"/proc/self/fd/{descriptor}"]
            subprocess.run(command, pass_fds=[descriptor], capture_output=True, check=False)
            os.utime(descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))
            return True
    return False


def _has_zeros(descriptor: int, size: int) -> bool:
    offsets = range(0, size - PROBE_BYTES, RUN_BYTES // 2)
    return any(is_zeros(os.pread(descriptor, PROBE_BYTES, at)) for at in offsets)
