"""One mapped RBD image with its ext4 file system, and the probe that tells when this node has lost it.

The file system has the volume in `SANDBOX/NAME`, with the same hidden directories beside it as on a node's disk.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import signal
import threading
import time
from pathlib import Path
from typing import Final

from manor.data.storage.file_system_check import check_file_system, read_uncached
from manor.host.ceph.pool import Pool
from manor.host.ceph.programs import StorageError, run
from manor.host.kernel import mounts
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import exists
from manor.host.volumes.attached import RUNTIME_DIRECTORY, attached_path
from manor.host.volumes.disk.volume import Volume

STALL_MAX_S: Final = 28.0  # longer than the pause after another node's death; the manual promises 30 s
_PROBE_EVERY_S: Final = 1.0
_MOUNTS: Final = RUNTIME_DIRECTORY / "mounts"
_DANGLING: Final = Path("/proc/not-attached")
_MOUNT_OPTIONS: Final = "noatime,nodev,nosuid,errors=remount-ro"
_FORMAT: Final = ("mkfs.ext4", "-q", "-T", "default", "-b", "4096", "-m", "0")
_NO_SIGNATURE: Final = 2  # blkid(8)


class Attachment:
    """An RBD image that is mapped on this node.

    Methods raise StorageError and OSError. Those that use the device block while Ceph does not respond.
    """

    def __init__(self, pool: Pool, key: str, device: Path) -> None:
        """Start probing the device, and adopt the mount and the link of an earlier process."""
        self._pool = pool
        self._key = key
        self._device = device
        self._link = attached_path(key).parent
        number = device.stat().st_rdev
        self._number = f"{os.major(number)}:{os.minor(number)}"
        mount = self._own_mount()
        self.root = _MOUNTS / secrets.token_hex(8) if mount is None else Path(mount.target)
        self.is_mounted = mount is not None
        self.is_published = self._link.is_symlink() and self._link.readlink() == self.volume.parent
        self.exists = self.is_published
        self.is_staging = False
        self.used_percent = 0
        with open(device, "rb") as file:
            self.size = file.seek(0, os.SEEK_END)
        self._loss = ""
        self._probing_since: float | None = None
        self._in_use = threading.Lock()
        self._unmapped = threading.Event()
        threading.Thread(target=self._keep_probing, daemon=True).start()

    @property
    def volume(self) -> Path:
        return self.root / self._key

    @property
    def loss(self) -> str:
        """Why this mapping must not be used any more. It never recovers."""
        since = self._probing_since
        if not self._loss and since is not None and time.monotonic() - since > STALL_MAX_S:
            self._loss = f"Ceph has not responded for {STALL_MAX_S:.0f} s"
        return self._loss

    # The file system.

    def format_if_blank(self) -> None:
        with open(self._device, "rb") as file:
            file.read(mmap.PAGESIZE)  # blkid takes a device that it cannot read for a blank one
        if not run("blkid", "--probe", self._device, tolerated=[_NO_SIGNATURE]):
            run(*_FORMAT, "-E", "nodiscard,assume_storage_prezeroed=1", self._device, within_s=None)

    def mount(self) -> None:
        check_file_system(self._device)
        _MOUNTS.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.root.mkdir(exist_ok=True)
        try:
            run("mount", "-t", "ext4", "-o", _MOUNT_OPTIONS, self._device, self.root, within_s=None)
        except StorageError:
            check_file_system(self._device, force=True)  # the first check trusts a superblock that says "clean"
            raise
        self.is_mounted = True

    def fill_device(self) -> None:
        """Grow the file system to the device's size.

        It must be mounted: only then does the journal protect a resize.
        """
        run("resize2fs", self._device, within_s=None)

    def release(self, *, force: bool) -> None:
        """Unmount and unmap the RBD image, which gives up its lock.

        Without `force`, this fails while anything uses the file system.
        """
        self.withdraw()
        if force:
            self.kill_containers()
        elif self.containers():
            raise StorageError("a container still uses it")
        with self._in_use:
            if self._own_mount() is not None:
                mounts.unmount(self.root, lazy=force)
            self.is_mounted = False
            with contextlib.suppress(FileNotFoundError):
                self.root.rmdir()  # this also unmounts it in the namespaces that have copied the mount
            if self._device in self._pool.mapped().values():
                self._pool.unmap(self._device, force=force)
            self._unmapped.set()

    def _own_mount(self) -> mounts.Mount | None:
        found = (mount for mount in mounts.read_mounts() if mount.device == self._number)
        return next((mount for mount in found if Path(mount.target).parent == _MOUNTS), None)

    # Its services.

    def publish(self, *, sync: bool) -> None:
        """Let containers mount it. Without `sync`, an upload that its program does not flush would be lost."""
        if sync:
            run("mount", "-o", f"remount,sync,{_MOUNT_OPTIONS}", self.root, within_s=None)
            sync_file_system(self.root)
        self._measure()
        self._point_link(self.volume.parent)
        self.is_published = True

    def withdraw(self) -> None:
        self.is_published = False
        if self._link.is_symlink() and self._link.readlink() == self.volume.parent:
            self._point_link(_DANGLING)

    def _point_link(self, target: Path) -> None:
        self._link.parent.mkdir(parents=True, exist_ok=True)
        beside = self._link.with_name(f".{secrets.token_hex(8)}")
        beside.symlink_to(target)
        beside.rename(self._link)

    def containers(self) -> list[int]:
        """Return the processes of containers that have a part of it mounted. This touches no file on it."""
        own = os.readlink("/proc/self/ns/pid")
        pids = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it has exited
                if os.readlink(process / "ns/pid") == own:
                    continue
                if any(
                    mount.device == self._number and mount.root != "/" for mount in mounts.read_mounts(process.name)
                ):
                    pids.append(int(process.name))
        return pids

    def kill_containers(self) -> None:
        for pid in self.containers():
            with contextlib.suppress(ProcessLookupError):
                if not self._unmapped.is_set():  # or the device's number may be another image's
                    os.kill(pid, signal.SIGKILL)

    # The probe.

    def _keep_probing(self) -> None:
        while not self.loss and not self._unmapped.wait(_PROBE_EVERY_S):
            with self._in_use:
                self._probing_since = time.monotonic()
                try:
                    if not self._unmapped.is_set():
                        self._probe()
                except OSError as error:
                    self._loss = f"another node has taken it over, or its device has failed ({error.strerror})"
                self._probing_since = None

    def _probe(self) -> None:
        """Check that the device is readable and its file system writable.

        A fenced node goes on reading from its page cache, and its mount looks healthy. Only a direct read fails.
        """
        read_uncached(self._device)
        if not self.is_mounted:
            return
        mount = self._own_mount()
        if mount is None or {"ro", "emergency_ro", "shutdown"}.intersection(mount.super_options):
            self._loss = "its file system was unmounted, or is read-only after an error"
        else:
            self._measure()

    def _measure(self) -> None:
        usage = os.statvfs(self.root)
        free = min(usage.f_bavail / usage.f_blocks, usage.f_favail / usage.f_files)
        self.used_percent = int((1 - free) * 20) * 5
        self.exists = exists(self.volume)
        self.is_staging = Volume(self.volume).is_staging()
