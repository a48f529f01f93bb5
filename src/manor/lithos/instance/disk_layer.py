"""A container's writable layer on disk: an ext4 filesystem in a sparse file.

That gives a hard size limit without project quotas, which stock servers lack. A temporary layer is a file without a
name, which the kernel frees with the container's last mount. A kept layer has a name and a journal; `kept_layers.py`
decides who gets it and when it is deleted.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel import mounts
from manor.host.kernel.files import closing_fd
from manor.host.kernel.loop_devices import BLOCK_BYTES, attached_loop_device
from manor.host.volumes.disk.volumes_dir import make_volumes_dir

_SEARCH_PATH: Final = "/usr/sbin:/sbin:/usr/bin:/bin"
_TOOL_WITHIN_S: Final = 600.0
_FORMAT_OPTIONS: Final = ("-q", "-F", "-m", "0", "-b", str(BLOCK_BYTES), "-i", "16384")
_SPARSE: Final = "lazy_itable_init=1,lazy_journal_init=1,nodiscard"

# Freed blocks are punched out of the file, so that the node gets their space back.
_MOUNT_OPTIONS: Final = "discard,noinit_itable,errors=remount-ro"

# The journal ends up allocated in full, and its default size would be 128 MiB for each instance.
_JOURNAL_MIB: Final = 16
_SMALL_BYTES: Final = 2**30
_FSCK_CORRECTED: Final = 3  # the highest exit status of e2fsck for a filesystem that is consistent afterwards
_FITRIM: Final = 0xC018_5879
_WHOLE_RANGE: Final = struct.pack("=QQQ", 0, 2**64 - 1, 0)


def mount_temporary_layer(target: Path, volumes_dir: Path, size: int) -> None:
    """Mount an empty filesystem at `target`, stored in `volumes_dir`. Call it in a private mount namespace.

    Raises OSError, and then leaves nothing mounted.
    """
    make_volumes_dir(volumes_dir)
    # The content never outlives a crash, so it needs no journal, backup superblocks or write barriers.
    options = "-O", "^has_journal,^resize_inode,sparse_super2", "-E", f"{_SPARSE},num_backup_sb=0"
    with _new_filesystem(volumes_dir, size, *options) as file:
        _mount(file, target, f"nobarrier,{_MOUNT_OPTIONS}")


def mount_new_layer(target: Path, path: Path, size: int) -> None:
    """Mount an empty filesystem at `target`, and then store it as `path`. Raises OSError, with nothing mounted."""
    journal = ("-J", f"size={_JOURNAL_MIB}") if size > _SMALL_BYTES else ()
    with (
        _new_filesystem(path.parent, size, "-O", "^resize_inode", "-E", _SPARSE, *journal) as file,
        closing_fd(os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as directory,
    ):
        _lock(file)
        _mount(file, target, _MOUNT_OPTIONS)
        try:
            os.link(f"/proc/self/fd/{file}", path.name, dst_dir_fd=directory)
            os.fsync(directory)
        except OSError:
            mounts.unmount(target, lazy=True)
            raise


def mount_stored_layer(target: Path, path: Path, size: int) -> None:
    """Repair and resize the filesystem in `path` if needed, and mount it at `target`.

    Raises BlockingIOError while it is still mounted anywhere, and otherwise OSError.
    """
    with closing_fd(os.open(path, os.O_RDWR | os.O_CLOEXEC)) as file:
        _lock(file)
        has_size = os.fstat(file).st_size // BLOCK_BYTES == size // BLOCK_BYTES
        _run_tool("e2fsck", file, "-y" if has_size else "-fy", worst_status=_FSCK_CORRECTED)
        if not has_size:
            _run_tool("resize2fs", file, after=(str(size // BLOCK_BYTES),))
        _mount(file, target, _MOUNT_OPTIONS)
    # A power loss can come between a deletion and its discard. The disk below may support neither.
    with contextlib.suppress(OSError), closing_fd(os.open(target, os.O_RDONLY | os.O_CLOEXEC)) as top:
        fcntl.ioctl(top, _FITRIM, _WHOLE_RANGE)


def _lock(file: int) -> None:
    """Keep the file from being mounted twice. The loop device holds the open file, and with it the lock."""
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextlib.contextmanager
def _new_filesystem(directory: Path, size: int, *options: str) -> Iterator[int]:
    """Yield a formatted file that has no name."""
    with closing_fd(os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)) as file:
        os.ftruncate(file, size)
        _run_tool("mkfs.ext4", file, *_FORMAT_OPTIONS, *options)
        yield file


def _mount(file: int, target: Path, options: str) -> None:
    mounts.mount("devices", target, "tmpfs", mounts.MS_NOSUID, "mode=0700")  # `runtime-dir` may be `nodev`
    try:
        with (
            closing_fd(os.open(target, os.O_PATH | os.O_CLOEXEC)) as nodes,
            attached_loop_device(file, Path(f"/proc/self/fd/{nodes}")) as device,
        ):
            mounts.mount(device, target, "ext4", mounts.MS_NOSUID | mounts.MS_NODEV, options)
    except OSError:
        mounts.unmount(target, lazy=True)
        raise


def _run_tool(name: str, file: int, *options: str, after: tuple[str, ...] = (), worst_status: int = 0) -> None:
    """Run a program of e2fsprogs on an open file. Raises OSError."""
    program = shutil.which(name, path=_SEARCH_PATH)
    if program is None:
        raise OSError(errno.ENOENT, f"{name} is missing; install e2fsprogs")
    command = [program, *options, f"/proc/self/fd/{file}", *after]
    try:
        done = subprocess.run(command, pass_fds=[file], capture_output=True, text=True, timeout=_TOOL_WITHIN_S)
    except subprocess.TimeoutExpired:
        raise OSError(errno.ETIMEDOUT, f"{name} did not finish") from None
    if not 0 <= done.returncode <= worst_status:
        raise OSError(errno.EIO, f"{name} failed: {' '.join(done.stderr.split())}")
