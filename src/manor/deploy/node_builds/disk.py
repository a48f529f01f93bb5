"""A project's build cache: an ext4 filesystem in a sparse file, whose size is a hard limit."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
from pathlib import Path

from manor.config.errors import ManorError
from manor.deploy.node_builds.config import BuildConfig
from manor.host.kernel import mounts
from manor.host.kernel.loop_devices import BLOCK_BYTES, attached_loop_device
from manor.image_delivery.build_protocol import CACHES


def try_lock(path: Path) -> int | None:
    """Open and lock a cache. A loop device keeps the descriptor, so the lock lasts until the last unmount."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(file).st_nlink:
            return file
    os.close(file)
    return None


def evict_caches(config: BuildConfig) -> None:
    """Delete the least recently used idle caches beyond `cache-size`."""
    limit = config.idle_bytes(shutil.disk_usage(CACHES).total)
    total = 0
    for path in sorted(CACHES.glob("*.img"), key=_last_use, reverse=True):
        if (file := try_lock(path)) is not None:
            total += os.fstat(file).st_blocks * 512
            if total > limit:
                path.unlink()
            os.close(file)


def make_space(free_bytes: int) -> bool:
    """Delete idle caches, the least recently used first, until this much is free. Returns whether it is."""
    for path in sorted(CACHES.glob("*.img"), key=_last_use):
        if shutil.disk_usage(CACHES).free < free_bytes and (file := try_lock(path)) is not None:
            path.unlink()
            os.close(file)
    return shutil.disk_usage(CACHES).free >= free_bytes


def _last_use(path: Path) -> float:
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_mtime
    return 0.0


def mount_cache(file: int, size: int, target: Path, owner: int) -> None:
    """Mount a locked cache. One of another size, or a damaged one, starts empty."""
    if os.fstat(file).st_size == size:
        with contextlib.suppress(OSError):
            return _mount(file, target)
    os.ftruncate(file, 0)
    os.ftruncate(file, size)
    extended = f"lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner={owner}:{owner}"
    command = ["mkfs.ext4", "-qF", "-m0", f"-b{BLOCK_BYTES}", "-E", extended, f"/proc/self/fd/{file}"]
    subprocess.run(command, pass_fds=[file], capture_output=True, check=True)
    return _mount(file, target)


def _mount(file: int, target: Path) -> None:
    """Mount a build disk through a loop device.

    With `nosuid` and `nodev`, buildah could not remount a secret. Neither is needed: the build can create no device,
    and has no-new-privileges.
    """
    with contextlib.ExitStack() as stack:
        try:
            device = stack.enter_context(attached_loop_device(file, target.parent))
        except OSError as error:
            remedy = "run `modprobe loop` there, or deploy from a computer that can build"
            raise ManorError(f"this node has no loop device for the build ({error.strerror}); {remedy}") from error
        mounts.mount(device, target, "ext4", 0, "discard,noinit_itable")
