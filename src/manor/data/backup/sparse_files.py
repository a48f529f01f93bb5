"""Restore a snapshot's files with their holes. restic stores a hole as zeros, and version 0.14 writes those out.

So zeros are turned into holes after the download. If that could need over twice the volume's space, the large files
do not wait for it: they are streamed one by one, and never take more than their data.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import subprocess
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Final

import msgspec

from manor.data.backup.model import BackupFailed
from manor.data.backup.restic import Restic, literal_pattern
from manor.data.backup.snapshot_trees import SnapshotTrees, TreeEntry, permissions
from manor.data.backup.snapshots import BackupSnapshot
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.host.kernel.holes import BLOCK_BYTES, write_sparse
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks

LARGE_BYTES: Final = 64 << 20
# A volume's length and its disk usage differ a little even if it has no holes.
_NOISE_BYTES: Final = 1 << 20
_ACL: Final = "system.posix_acl_access"
_CAPABILITIES: Final = "security.capability"


class _Listed(msgspec.Struct):
    """A line of `restic ls --json`."""

    type: str = ""
    path: str = ""
    size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """How to fetch one snapshot."""

    # This is the peak disk usage during the download.
    needed_bytes: int
    may_have_holes: bool
    streamed: tuple[_Listed, ...] = ()
    # This is the total length of the files, including their holes.
    length: int = 0


def plan_download(restic: Restic, snapshot: BackupSnapshot) -> Download:
    """Compare the length of a snapshot's files with the space that they took. Raises BackupFailed."""
    length = restic.restored_size(snapshot.id)
    whole = Download(needed_bytes=length, may_have_holes=False, length=length)
    if snapshot.is_dump:
        return whole
    # A backup stored by 1.0.0 or earlier may have no size.
    if snapshot.size is None:
        return replace(whole, may_have_holes=True)
    if length < 2 * snapshot.size + LARGE_BYTES:
        return replace(whole, may_have_holes=length > snapshot.size + _NOISE_BYTES)
    return _plan_streaming(restic, snapshot, length)


def download(restic: Restic, snapshot: BackupSnapshot, target: Path) -> None:
    """Restore a snapshot into an empty directory. Raises BackupFailed, OSError."""
    plan = Download(needed_bytes=0, may_have_holes=False) if snapshot.is_dump else plan_download(restic, snapshot)
    excludes = [f"--exclude={literal_pattern(file.path)}" for file in plan.streamed]
    restic.run(["restore", "--no-lock", f"--target={target}", *excludes, "--", snapshot.id], within_s=TRANSFER_WITHIN_S)
    if plan.streamed:
        streamer = _Streamer(restic, snapshot, target)
        for file in plan.streamed:
            streamer.restore(file)
    if plan.may_have_holes:
        for _, _, names, directory in os.fwalk(target):
            for name in names:
                dig_holes(name, directory)


def _plan_streaming(restic: Restic, snapshot: BackupSnapshot, length: int) -> Download:
    streamed = []
    other_bytes = 0

    def add(file: _Listed) -> None:
        nonlocal other_bytes
        if file.type == "file" and file.size >= LARGE_BYTES and _is_plain(file.path):
            streamed.append(file)
        else:
            other_bytes += file.size

    restic.list_files(snapshot.id, _Listed, add)
    needed = min(length, other_bytes + (snapshot.size or 0))
    return Download(needed_bytes=needed, may_have_holes=True, streamed=tuple(streamed), length=length)


def _is_plain(path: str) -> bool:
    """Return whether restic's listings and trees spell a path as it is."""
    return path.isprintable() and not set(path) & set('"\\\N{REPLACEMENT CHARACTER}')


class _Streamer:
    """Adds files to a restored snapshot, with the metadata that restic would have given them."""

    def __init__(self, restic: Restic, snapshot: BackupSnapshot, target: Path) -> None:
        self._restic = restic
        self._snapshot = snapshot
        self._target = target
        self._trees = SnapshotTrees(restic, snapshot.id)
        self._first_links: dict[tuple[int, int], Path] = {}

    def restore(self, file: _Listed) -> None:
        path = PurePosixPath(file.path).relative_to("/")
        entry = self._trees.entry(path)
        with contextlib.ExitStack() as opened:
            parent = open_beneath_no_symlinks(self._target, str(path.parent), os.O_RDONLY | os.O_DIRECTORY)
            opened.callback(os.close, parent)
            before = os.fstat(parent)
            first = self._first_links.setdefault((entry.device_id, entry.inode), self._target / path)
            if entry.links > 1 and first != self._target / path:
                os.link(first, path.name, dst_dir_fd=parent)
            else:
                descriptor = os.open(path.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
                self._write(file, opened.enter_context(open(descriptor, "wb")))
                _apply_metadata(descriptor, entry)
            os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))

    def _write(self, file: _Listed, output: IO[bytes]) -> None:
        words = ["dump", "--no-lock", "--", self._snapshot.id, file.path]
        self._restic.run(words, within_s=TRANSFER_WITHIN_S, read=partial(write_sparse, target=output))
        output.flush()
        if output.tell() != file.size:
            raise BackupFailed("other", f"restic gave {output.tell()} of the {file.size} bytes of {file.path!r}")


def _apply_metadata(descriptor: int, entry: TreeEntry) -> None:
    os.fchown(descriptor, entry.uid, entry.gid)
    # The file has an ACL only if its directory has a default one.
    with contextlib.suppress(OSError):
        os.removexattr(descriptor, _ACL)
    for attribute in entry.extended_attributes or ():
        try:
            os.setxattr(descriptor, attribute.name, attribute.value or b"")
        except OSError as error:
            # restic also skips attributes that the file system does not support.
            if error.errno != errno.ENOTSUP:
                raise
    os.fchmod(descriptor, permissions(entry.mode))
    os.utime(descriptor, (entry.mtime.timestamp(), entry.mtime.timestamp()))


def dig_holes(name: str, directory: int) -> None:
    """Turn a file's zeros into holes. A failure only costs space."""
    status = os.lstat(name, dir_fd=directory)
    if not stat.S_ISREG(status.st_mode) or status.st_size < BLOCK_BYTES:
        return
    with contextlib.suppress(OSError), open(os.open(name, os.O_RDONLY, dir_fd=directory), "rb") as file:
        descriptor = file.fileno()
        # A write would drop the file's capabilities.
        if _CAPABILITIES in os.listxattr(descriptor):
            return
        command = ["fallocate", "--dig-holes", f"/proc/self/fd/{descriptor}"]
        subprocess.run(command, pass_fds=[descriptor], capture_output=True, check=False)
        os.utime(descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))
