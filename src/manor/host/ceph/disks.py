"""Check a disk before an OSD takes it, and find it again at each start: `python -m manor.host.ceph.disks`."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import sys
from pathlib import Path
from typing import Final

from manor.config.display import format_size
from manor.host.ceph.config import DATA_DIRECTORY, Disk, read_config
from manor.host.ceph.programs import StorageError, run

# The OSD uses a second device node, because udev would reset the owner of the first.
OSD_DEVICE: Final = Path("/dev/manor-ceph-osd")
# On an OSD's device, this label is followed by the OSD's UUID.
_LABEL: Final = b"bluestore block device\n"
_SAMPLES: Final = 256
_SAMPLE_BYTES: Final = 1 << 20
_LEFT_FREE: Final = 2 << 30


def measure_unused(disk: Disk) -> int:
    """Return its size. Raises StorageError if it is in use or has data, or if the file would not fit."""
    if not disk.device:
        return _measure_file(disk.file_size)
    try:
        return _measure_device(disk.device)
    except OSError as error:
        cause = "it is mounted or in use" if error.errno == errno.EBUSY else error.strerror
        raise StorageError(f"{disk.device}: {cause}; `lsblk` lists the node's disks") from error


def _measure_file(size: int) -> int:
    free = shutil.disk_usage(DATA_DIRECTORY.parent).free
    with contextlib.suppress(FileNotFoundError):
        # The new file replaces this one, so its space counts as free.
        free += (DATA_DIRECTORY / "osd/block").lstat().st_size
    if size + _LEFT_FREE > free:
        raise StorageError(
            f"{DATA_DIRECTORY.parent} has {format_size(free)} free, and {format_size(_LEFT_FREE)} must "
            "remain; choose a smaller --file"
        )
    return size


def _measure_device(device: str) -> int:
    if not stat.S_ISBLK(os.stat(device).st_mode):
        raise StorageError(f"{device} is not a block device; `lsblk` lists the node's disks")
    remedy = f"name another device, or erase this one for good with `blkdiscard --zeroout --force {device}`"
    with open(os.open(device, os.O_RDONLY | os.O_EXCL), "rb", buffering=0) as file:
        if signatures := run("wipefs", "--noheadings", "--output=TYPE", device).split():
            raise StorageError(f"{device} has data ({signatures[0]}); {remedy}")
        size = file.seek(0, os.SEEK_END)
        # Encrypted and raw data have no signature, so the content is sampled too.
        for number in range(_SAMPLES + 1):
            offset = max(0, size - _SAMPLE_BYTES) * number // _SAMPLES
            if os.pread(file.fileno(), _SAMPLE_BYTES, offset).strip(b"\0"):
                raise StorageError(f"{device} has data of an unknown kind; {remedy}")
    return size


def belongs_to(device: Path, osd: str) -> bool:
    label = _LABEL + osd.encode()
    with contextlib.suppress(OSError), open(os.open(device, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return file.read(len(label)) == label
    return False


def give_to_osd(device: Path) -> None:
    OSD_DEVICE.unlink(missing_ok=True)
    os.mknod(OSD_DEVICE, stat.S_IFBLK | 0o600, device.stat().st_rdev)
    shutil.chown(OSD_DEVICE, "ceph", "ceph")


def _main() -> None:
    """Find the OSD's disk and give it to the OSD. The kernel may name it differently at each boot."""
    config = read_config()
    server = None if config is None else config.servers.get(config.node)
    if server is None or not server.disk.device:
        return
    names = (name for name in sorted(os.listdir("/sys/class/block")) if not name.startswith("rbd"))
    devices = (Path(server.disk.device), *(Path("/dev", name) for name in names))
    device = next((device for device in devices if belongs_to(device, server.id)), None)
    if device is None:
        sys.exit(f"the disk that was {server.disk.device} is missing; attach it, or see `manor storage status`")
    give_to_osd(device)


if __name__ == "__main__":
    _main()
