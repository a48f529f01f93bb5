"""Create `!Volume` directories and seed empty ones with what the image has at the mount point, as Docker does.

Seeding is crash-safe. The copy is made in VOLUMES_DIR/.seeding/KEY/partial, synced, and renamed to `complete`; only
then does it move into the volume. The next start discards a partial copy and finishes moving a complete one.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
from pathlib import Path
from typing import Final

from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import closing_fd, exists, locked_directory, remove_tree, sync_directory
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.lithos_files.container import DataVolume
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT
from manor.host.volumes.disk.volumes_dir import make_volumes_dir
from manor.lithos.validation.results import HostPath, Instance, PlannedVolume
from manor.model.file_attributes import Attributes

NOBODY: Final = 65_534


def prepare_volume(instance: Instance, planned: PlannedVolume, seed: int | None, first_id: int) -> None:
    """Create a `!Volume` and its subpath as its options say. Raises OSError."""
    options, place = planned.volume, planned.host
    assert isinstance(options, DataVolume) and place is not None
    is_new = not options.ship and ensure_volume(place, seed, first_id, must_exist=planned.must_exist)
    if options.attributes and (is_new or _is_empty(Path(place.path))):
        wanted = Attributes.parse(options.attributes.encode())
        os.chown(place.path, wanted.uid, wanted.gid)
        os.chmod(place.path, wanted.mode)
    if not (options.subpath or options.owned):
        return
    with closing_fd(os.open(place.path, os.O_PATH)) as top, closing_fd(_open_subpath(top, options.subpath)) as mounted:
        if options.owned and not options.read_only and os.path.isdir(mounted):
            give_unused_volume(mounted, instance.identity.uid, instance.identity.gid, is_new=is_new)


def give_unused_volume(top: int, uid: int, gid: int, *, is_new: bool) -> None:
    """Let a user write to a volume of root's: to all its directories if it has no files, else to its top if it is new.

    Another service may have started first and created them.
    """
    if uid == 0:
        return
    has_files = any(files for _, _, files, _ in os.fwalk(dir_fd=top))
    for _, _, _, directory in os.fwalk(dir_fd=top) if is_new or not has_files else ():
        if os.fstat(directory).st_uid == 0:
            os.fchown(directory, uid, gid)
        if has_files:
            return


def _open_subpath(top: int, subpath: str | None) -> int:
    """Open a part of a volume. Missing directories are created with the owner of their parent."""
    reached = "."
    for name in subpath.split("/") if subpath else ():
        with (
            closing_fd(open_beneath_no_symlinks(top, reached, os.O_PATH)) as parent,
            contextlib.suppress(FileExistsError),
        ):
            os.mkdir(name, 0o755, dir_fd=parent)
            above = os.fstat(parent)
            with closing_fd(os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as made:
                if _is_empty(made):  # a container may have renamed something else to this name
                    os.fchown(made, above.st_uid, above.st_gid)
        reached += f"/{name}"
    return open_beneath_no_symlinks(top, reached, os.O_PATH)


def add_mount_point(volume: Path, path: str) -> None:
    """Create a directory for a mount inside a volume that is mounted read-only. The mount reports a failure.

    An empty volume stays empty: otherwise no other service's image would seed it.
    """
    with contextlib.suppress(OSError), closing_fd(os.open(volume, os.O_DIRECTORY)) as top:
        if not _is_empty(top):
            os.close(_open_subpath(top, os.path.normpath(path)))


def seeding_directory(place: HostPath) -> Path:
    """Return the directory in which a volume's seed is prepared. It is locked meanwhile."""
    return Path(place.base, ".seeding", hashlib.blake2b(os.fsencode(place.beneath), digest_size=12).hexdigest())


def ensure_volume(place: HostPath, seed: int | None, first_id: int, *, must_exist: bool = False) -> bool:
    """Create a missing volume unless it `must_exist`, and fill an empty one from `seed`.

    Returns whether it is new. Raises OSError.
    """
    base, volume = Path(place.base), Path(place.path)
    scratch = seeding_directory(place)
    make_volumes_dir(base)
    scratch.mkdir(parents=True, exist_ok=True)
    volume.parent.mkdir(parents=True, exist_ok=True)
    partial, complete = scratch / "partial", scratch / "complete"
    with locked_directory(scratch):
        if must_exist:
            volume.stat()
        is_new = not (must_exist or exists(volume))
        # An empty seed leaves an existing volume alone: a running container may have changed its owner.
        needs_seed = seed is not None and (is_new or (_is_empty(volume) and not _is_empty(seed)))
        if seed is not None and needs_seed and not exists(complete):
            remove_tree(partial)
            _copy_tree(seed, partial, first_id)
            (sync_directory if _is_empty(partial) else sync_file_system)(partial)
            partial.rename(complete)
        if exists(complete):
            _move_into(complete, volume, is_new=is_new)
        elif is_new:
            volume.mkdir()
            volume.chmod(0o755)
            sync_directory(volume.parent)
    return is_new


def _is_empty(directory: Path | int) -> bool:
    with os.scandir(directory) as entries:
        return next(entries, None) is None


def _move_into(copy: Path, volume: Path, *, is_new: bool) -> None:
    if is_new:
        copy.rename(volume)
        sync_directory(volume.parent)
        return
    # Another container may have the directory mounted, so it must keep its inode.
    _apply_status(volume, copy.stat(), 0)
    for entry in copy.iterdir():
        if not os.path.lexists(volume / entry.name):
            entry.rename(volume / entry.name)
    sync_directory(volume)
    remove_tree(copy)


def _copy_tree(source: int, target: Path, first_id: int) -> None:
    """Copy directories, files, symlinks and pipes with their modes, times, hard links and in-container owners.

    Follows no symlink. Files lose their set-id bits, which would be real ones on the host's disk.
    """
    waiting, directories = ["."], []
    copies: dict[tuple[int, int], Path] = {}
    while waiting:
        name = waiting.pop()
        with closing_fd(open_beneath_no_symlinks(source, name, os.O_PATH | os.O_NOFOLLOW)) as fd:
            status, opened, copy = os.fstat(fd), f"/proc/self/fd/{fd}", target / name
            if stat.S_ISDIR(status.st_mode):
                copy.mkdir()
                waiting += (f"{name}/{child}" for child in os.listdir(opened))
                directories.append((copy, status))
            elif stat.S_ISLNK(status.st_mode):
                copy.symlink_to(os.readlink("", dir_fd=fd))
                _apply_status(copy, status, first_id)
            elif stat.S_ISFIFO(status.st_mode):
                os.mkfifo(copy)
                _apply_status(copy, status, first_id)
            elif first := copies.get((status.st_dev, status.st_ino)):
                os.link(first, copy)
            elif stat.S_ISREG(status.st_mode):
                if status.st_nlink > 1:
                    copies[status.st_dev, status.st_ino] = copy
                shutil.copyfile(opened, copy)
                _apply_status(copy, status, first_id)
    for copy, status in directories:  # last, because adding entries changes their times
        _apply_status(copy, status, first_id)


def _apply_status(path: Path, status: os.stat_result, first_id: int) -> None:
    uid, gid = (n - first_id if 0 <= n - first_id < OWN_IDS_COUNT else NOBODY for n in (status.st_uid, status.st_gid))
    os.chown(path, uid, gid, follow_symlinks=False)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(path, status.st_mode & (0o7777 if stat.S_ISDIR(status.st_mode) else 0o777))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
