"""A container's writable layer on disk: an ext4 filesystem in a sparse file that has no name.

That gives a hard size limit without project quotas, which stock servers lack. The kernel frees the file and its loop
device with the container's last mount, so neither an exit nor a crash leaves anything to clean up.
"""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from manor.kernel import mounts
from manor.kernel.files import closing_fd
from manor.kernel.loop_devices import BLOCK_BYTES, attached_loop_device
from manor.volumes.disk.volumes_dir import make_volumes_dir

SEARCH_PATH: Final = "/usr/sbin:/sbin:/usr/bin:/bin"
FORMAT_WITHIN_S: Final = 60.0
# The content never outlives a crash, so it needs no journal, backup superblocks or write barriers.
FORMAT_OPTIONS: Final = (
    "-q", "-F", "-m", "0", "-b", str(BLOCK_BYTES), "-i", "16384", "-O", "^has_journal,^resize_inode,sparse_super2",
    "-E", "lazy_itable_init=1,nodiscard,num_backup_sb=0",
)  # fmt: skip
MOUNT_OPTIONS: Final = "nobarrier,discard,noinit_itable"


def mount_disk_layer(target: Path, volumes_dir: Path, size: int) -> None:
    """Mount an empty filesystem at `target`, stored in `volumes_dir`. Call it in a private mount namespace.

    Raises OSError, and then leaves nothing mounted.
    """
    make_volumes_dir(volumes_dir)
    with closing_fd(os.open(volumes_dir, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)) as file:
        os.ftruncate(file, size)
        _format(file)
        mounts.mount("devices", target, "tmpfs", mounts.MS_NOSUID, "mode=0700")  # `runtime-dir` may be `nodev`
        try:
            with (
                closing_fd(os.open(target, os.O_PATH | os.O_CLOEXEC)) as nodes,
                attached_loop_device(file, Path(f"/proc/self/fd/{nodes}")) as device,
            ):
                mounts.mount(device, target, "ext4", mounts.MS_NOSUID | mounts.MS_NODEV, MOUNT_OPTIONS)
        except OSError:
            mounts.unmount(target, lazy=True)
            raise


def _format(file: int) -> None:
    program = shutil.which("mkfs.ext4", path=SEARCH_PATH)
    if program is None:
        raise OSError(errno.ENOENT, "mkfs.ext4 is missing; install e2fsprogs")
    command = [program, *FORMAT_OPTIONS, f"/proc/self/fd/{file}"]
    try:
        done = subprocess.run(command, pass_fds=[file], capture_output=True, text=True, timeout=FORMAT_WITHIN_S)
    except subprocess.TimeoutExpired:
        raise OSError(errno.ETIMEDOUT, "mkfs.ext4 did not finish") from None
    if done.returncode != 0:
        raise OSError(errno.EIO, f"mkfs.ext4 failed: {' '.join(done.stderr.split())}")
