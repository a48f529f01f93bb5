"""Let a child process read a volume that is in use."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from manor.host.kernel import mounts, namespaces

_MS_NOSYMFOLLOW: Final = 0x100


def mount_privately(volume: Path, work: Path) -> None:
    """Enter `work`, with the volume read-only at `files` in a new mount namespace. Call it between fork and exec.

    restic and rsync open files by path, and a container could replace a directory with a link to the host meanwhile.
    The kernel follows no link on this mount.
    """
    files = work / "files"
    files.mkdir(exist_ok=True)
    namespaces.unshare(namespaces.NEWNS)
    mounts.make_slave("/")
    mounts.bind(volume, files, recursive=False)
    mounts.mount("none", files, "none", mounts.MS_REMOUNT | mounts.MS_BIND | mounts.MS_RDONLY | _MS_NOSYMFOLLOW)
    os.chdir(work)
