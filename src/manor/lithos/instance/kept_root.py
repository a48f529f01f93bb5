"""Mount a kept writable layer, with its overlay in a subdirectory, in the master's own mount namespace.

It stays mounted until the layer is deleted or lithos stops, and each container gets a bind mount of the overlay. So a
restart after a crash neither formats, checks nor flushes a filesystem.

A sandbox may get other ids at the next boot, so the layer is id-mapped like a volume.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel import mounts, namespaces
from manor.host.kernel.files import closing_fd, exists, remove_tree, sync_directory
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.tracked_files import CONTENT_DIRECTORY
from manor.host.volumes.disk.volumes_dir import make_volumes_dir
from manor.host.volumes.presence import DiskNotMounted, require_disk
from manor.lithos.errors import StartDelayed, StartRefused
from manor.lithos.instance.disk_layer import mount_new_layer, mount_stored_layer
from manor.lithos.instance.image_layers import ROOT, UPPER, Layer, mount_overlay
from manor.lithos.instance.own_ids import writable_layer_namespace
from manor.lithos.instance.rootfs import enter_stage, hide_files, log_layer_in_memory
from manor.lithos.validation.results import Instance

# This attribute of the root says what the overlay was mounted from. No container can see a trusted attribute.
_SOURCES: Final = "trusted.manor.sources"
_DISK: Final = "disk"
_MANOR_DIRECTORY: Final = Path(CONTENT_DIRECTORY).parts[1]


def mount_point_of(file: Path, sandbox: str, places: Places) -> Path:
    """Return where a layer is mounted, which a rename of its file does not change. Raises OSError."""
    return places.kept_roots / f"{sandbox}+{file.stat().st_ino}"


def mount_kept_root(instance: Instance, file: Path, layers: Sequence[Layer], places: Places) -> Path:
    """Return the mounted overlay of the layer in `file`, which is created if it is missing.

    Raises StartRefused, OSError.
    """
    sandbox = instance.name.sandbox
    images = (os.stat(layer.image).st_ino for layer in layers)
    sources = repr((instance.disk_layer_size, instance.identity.uid_map[0].outside, *images)).encode()
    with contextlib.suppress(FileNotFoundError):
        target = mount_point_of(file, sandbox, places)
        if _is_usable(target / ROOT, sources):
            return target / ROOT
        unmount_kept_root(target)
    try:
        require_disk(file.parent, places.volume_disks)
    except DiskNotMounted as error:
        raise StartRefused(f"its writable layer: {error}") from error
    with contextlib.ExitStack() as opened:

        def build() -> list[int]:
            directories = _build(instance, file, layers, sources, places), ROOT
            return [opened.enter_context(closing_fd(mounts.detached_clone(Path(name)))) for name in directories]

        layer, overlay = namespaces.with_private_mounts(build)
        target = mount_point_of(file, sandbox, places)
        target.mkdir(exist_ok=True)
        mounts.attach(layer, target)
        mounts.attach(overlay, target / ROOT)
    return target / ROOT


def unmount_kept_root(target: Path) -> None:
    """Unmount a layer and its overlay. A container that still runs keeps it. Raises OSError."""
    # The unmount fails if nothing is mounted there.
    with contextlib.suppress(OSError):
        mounts.unmount(target, lazy=True)
    # This also removes the copies in mount namespaces to which the unmount does not propagate.
    target.rmdir()


def _is_usable(root: Path, sources: bytes) -> bool:
    """Return whether the overlay is up to date and writable. ext4 stops writing after an error, as on a full disk."""
    try:
        if os.getxattr(root, _SOURCES) != sources:
            return False
        os.setxattr(root, _SOURCES, sources)
    except OSError:
        return False
    return True


def _build(instance: Instance, file: Path, layers: Sequence[Layer], sources: bytes, places: Places) -> str:
    """Mount the overlay, and return the layer's directory. Call it in a private mount namespace."""
    first_id = instance.identity.uid_map[0].outside
    enter_stage(places.kept_roots, instance)
    changes = _DISK if _mount_disk(instance, file) else ""
    if changes:
        with closing_fd(os.open(_DISK, os.O_PATH | os.O_CLOEXEC)) as disk:
            mounts.bind_descriptors(disk, disk, id_map=writable_layer_namespace(first_id))
        Path(_DISK, ROOT).mkdir(exist_ok=True)
    top, *below = layers
    mount_overlay(top.image, first_id, top.attributes, changes, below)
    # Files are hidden only in a new root. Later, a file of such a name would be the service's own.
    if _SOURCES not in os.listxattr(ROOT):
        hide_files(instance, below)
    os.setxattr(ROOT, _SOURCES, sources)
    return changes


def _mount_disk(instance: Instance, file: Path) -> bool:
    """Mount the layer's filesystem. False if a new layer has to be in memory; an empty file then stands for it."""
    os.mkdir(_DISK)
    size = instance.disk_layer_size
    if exists(file) and file.stat().st_size:
        try:
            mount_stored_layer(Path(_DISK), file, size)
        except BlockingIOError as error:
            raise StartDelayed(f"its writable layer {file} is still mounted") from error
        except OSError as error:
            remedy = f"check the disk and `writable-root-disk-size`, or delete {file} to start without those files"
            raise StartRefused(f"cannot mount its writable layer: {error.strerror}; {remedy}") from error
        # A copy or a whiteout there would hide the mounted files of a new image. A `chown -R /` copies them up.
        remove_tree(Path(_DISK, UPPER, _MANOR_DIRECTORY))
        return True
    pool, layers_dir, volumes_dir = file.parents[:3]
    make_volumes_dir(volumes_dir)
    for directory in (layers_dir, pool):
        directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(directory.parent)
    file.unlink(missing_ok=True)
    try:
        mount_new_layer(Path(_DISK), file, size)
    except OSError as error:
        log_layer_in_memory(instance, error)
        file.touch(mode=0o600)
        return False
    return True
