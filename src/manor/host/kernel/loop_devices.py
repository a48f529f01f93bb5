"""Attach a file to a loop device (loop(4))."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

# linux/loop.h
_LOOP_CONFIGURE: Final = 0x4C0A
_LOOP_CTL_GET_FREE: Final = 0x4C82
_AUTOCLEAR_AND_DIRECT_IO: Final = 0x4 | 0x10
_LOOP_CONFIG: Final = struct.Struct("=II52xI240x")  # fd, block_size, info.lo_flags
_CONTROL_DEVICE: Final = os.makedev(10, 237)

BLOCK_BYTES: Final = 4096
ATTEMPTS: Final = 64  # others may take a free device first


@contextlib.contextmanager
def attached_loop_device(file: int, directory: Path) -> Iterator[Path]:
    """Yield a device that is backed by `file`. The kernel detaches it when its last user is gone. Raises OSError.

    Its node is created in `directory`, because a machine that is itself a container has no udev.
    """
    node = directory / "loop"
    with _opened_device(directory / "loop-control", stat.S_IFCHR, _CONTROL_DEVICE) as control:
        for _ in range(ATTEMPTS):
            number = fcntl.ioctl(control, _LOOP_CTL_GET_FREE)
            major, minor = map(int, Path(f"/sys/block/loop{number}/dev").read_text().split(":"))
            with _opened_device(node, stat.S_IFBLK, os.makedev(major, minor)) as device:
                if _configure(device, file):
                    yield node
                    return
    raise OSError(errno.EBUSY, "no loop device is free")


def _configure(device: int, file: int) -> bool:
    try:
        fcntl.ioctl(device, _LOOP_CONFIGURE, _LOOP_CONFIG.pack(file, BLOCK_BYTES, _AUTOCLEAR_AND_DIRECT_IO))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True


@contextlib.contextmanager
def _opened_device(node: Path, kind: int, numbers: int) -> Iterator[int]:
    with contextlib.ExitStack() as cleanup:
        os.mknod(node, kind | 0o600, numbers)
        cleanup.callback(node.unlink)
        fd = os.open(node, os.O_RDWR | os.O_CLOEXEC)
        cleanup.callback(os.close, fd)
        yield fd
