"""Check an RBD image's file system, and tell damage from a check that could not run."""

from __future__ import annotations

import mmap
import os
import subprocess
from pathlib import Path
from typing import Final

from manor.config.program_errors import without_middle
from manor.host.ceph.programs import StorageError
from manor.model.volumes.damage import Damage

# The bits of the exit status in e2fsck(8). Lower ones mean that it has repaired something.
_UNCORRECTED: Final = 4
_OPERATIONAL_ERROR: Final = 8


class ImageDamaged(StorageError):
    """The RBD image itself is at fault, so no other node could attach it either."""

    def __init__(self, damage: Damage, message: str) -> None:
        super().__init__(message)
        self.damage = damage


def check_file_system(device: Path, *, force: bool = False) -> None:
    """Repair what is safe to repair. Raises ImageDamaged, StorageError, OSError."""
    check = _run("e2fsck", "-pf" if force else "-p", device)
    if 0 <= check.returncode < _UNCORRECTED:
        return
    output = without_middle(" ".join((check.stderr + check.stdout).split()), 200)
    is_damaged = check.returncode > 0 and _shows_damage(check.returncode, device)
    read_uncached(device)  # to e2fsck, a device that Ceph has fenced looks damaged too
    if is_damaged:
        raise ImageDamaged(Damage.FILE_SYSTEM, f"its file system is damaged: {output}")
    raise StorageError(f"e2fsck has exited with status {check.returncode}: {output}")


def read_uncached(device: Path) -> None:
    """Read the device's first block, bypassing the page cache. Raises OSError."""
    with (
        mmap.mmap(-1, mmap.PAGESIZE) as aligned,
        open(os.open(device, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file,
    ):
        file.readinto(aligned)


def _shows_damage(status: int, device: Path) -> bool:
    if status & _OPERATIONAL_ERROR:  # a bad superblock, but also a busy device, or features of a newer mkfs
        return _run("dumpe2fs", "-f", "-h", device).returncode > 0
    return bool(status & _UNCORRECTED)


def _run(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(words, input="", capture_output=True, text=True, errors="replace", cwd="/")
