"""The overlay that shows an image with a sandbox's own ids. Its layers, from the top:

    upper        the container's changes, on a tmpfs or on disk
    attributes   the owners, modes and file capabilities that delivery only lists, and an inode for each linked file
    image        an id-mapped mount, in which the owner of the image's top directory appears as root
    deletions    whiteouts for the paths that the image deletes from those below it

The last three are repeated for each lower layer of a layered image (`image_delivery/layers.py`).

The attributes layer is made by running chown and chmod on an overlay with `metacopy`, which copies no file contents.
It is cached with the deletions, in a tmpfs per image and id range. An overlay keeps its layers alive, so the cache can
be dropped any time.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from manor.host.container.plan import capability_mask
from manor.host.kernel import mounts, namespaces
from manor.host.kernel.files import closing_fd, locked_directory, remove_tree
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.image_delivery.attributes import ATTRIBUTES_FILE, read_attributes
from manor.image_delivery.hard_links import read_links
from manor.image_delivery.layers import lower_layers, read_layer_file
from manor.image_delivery.named_pipes import PIPES_FILE, change_file_type, read_pipes
from manor.image_delivery.privileges import CAPABILITY_XATTR, PRIVILEGES_FILE, Privileges, read_privileges
from manor.lithos.errors import StartRefused
from manor.lithos.instance.own_ids import bind_source, user_namespace
from manor.lithos.instance.shared_inodes import LinkedFile, copy_up, find_linked_files, restore_links
from manor.lithos.validation.capabilities import INEFFECTIVE
from manor.model.delivery_errors import ImageMalformed
from manor.model.file_attributes import Attributes

UPPER: Final = "upper"
ROOT: Final = "root"
DELETIONS: Final = "deletions"  # beside an attributes layer
MOUNT_FLAGS: Final = mounts.MS_NOSUID | mounts.MS_NODEV
_CACHE_FORMAT: Final = 3  # the cache outlives an upgrade


class Layer(NamedTuple):
    """An image, and the result of `attributes_layer` for it."""

    image: Path
    attributes: Path | None


class _Corrections(NamedTuple):
    """How an image's files on a node differ from those that were built."""

    attributes: Mapping[bytes, Attributes]
    linked: Mapping[str, LinkedFile]
    privileges: Mapping[bytes, Privileges]
    pipes: Sequence[str]


def resolve_image(image: Path) -> Path:
    """Resolve an image's path, following only root's symlinks. Raises StartRefused.

    The container's root can read all of its image, so whoever delivers images must not point one at the host's files.
    """
    if ".." not in image.parts:
        with contextlib.suppress(OSError):  # usually there is no symlink, which one lookup shows
            os.close(open_beneath_no_symlinks("/", str(image).lstrip("/"), os.O_PATH))
            return image
    resolved = Path("/")
    for name in image.parts[1:]:
        resolved = resolved.parent if name == ".." else resolved / name
        if stat.S_ISLNK((status := resolved.lstat()).st_mode):
            if status.st_uid != 0:
                raise StartRefused(f"{resolved} is a symlink that root does not own; `own-ids` needs a directory there")
            resolved = resolve_image(resolved.parent / resolved.readlink())
    return resolved


def mount_overlay(
    image: Path, first_id: int, attributes: Path | None, changes: str = "", below: Sequence[Layer] = ()
) -> None:
    """Mount the overlay at `root` in the working directory, an empty tmpfs in a private mount namespace.

    `changes` is a subdirectory for the upper layer. Relative paths keep the host's out of the container's mount table.
    """
    upper, work = os.path.join(changes, UPPER), os.path.join(changes, "work")
    os.mkdir(ROOT)
    if not os.path.exists(work):  # it is made last, so a kept layer that has it is complete
        os.makedirs(upper, exist_ok=True)
        os.chown(upper, first_id, first_id)  # the overlay's `/` has the owner and mode of this directory
        os.chmod(upper, 0o755)
        os.mkdir(work)
    layers = enumerate((Layer(image, attributes), *below))
    lower = ":".join(name for number, layer in layers for name in _attach(layer, str(number or ""), first_id))
    options = f"lowerdir={lower},upperdir={upper},workdir={work},metacopy=on,index=off,xino=auto"
    try:
        mounts.mount("overlay", ROOT, "overlay", MOUNT_FLAGS, options)
    except OSError as error:
        raise StartRefused(f"cannot mount an overlay on {image}: {error.strerror}; `dmesg` has the reason") from error


def _attach(layer: Layer, suffix: str, first_id: int) -> list[str]:
    """Make a layer's directories appear in the working directory, and return their names, topmost first."""
    top, names = os.stat(layer.image), [f"image{suffix}"]
    os.mkdir(names[0])
    with closing_fd(os.open(names[0], os.O_PATH)) as target:
        id_map = user_namespace(first_id, top.st_uid, top.st_gid)
        bind_source(("/", str(layer.image).lstrip("/")), target, read_only=True, id_map=id_map)
    if layer.attributes is not None:
        names.insert(0, f"attributes{suffix}")
        os.symlink(layer.attributes, names[0])
        if (deletions := layer.attributes.with_name(DELETIONS)).exists():
            names.append(f"{DELETIONS}{suffix}")
            os.symlink(deletions, names[-1])
    return names


@contextlib.contextmanager
def prepared_layers(cache: Path, image: Path, first_id: int) -> Iterator[list[Layer]]:
    """Yield the image and the layers below it, topmost first. Raises StartRefused, OSError."""
    with contextlib.ExitStack() as stack:
        images = (image, *map(resolve_image, lower_layers(image)))
        yield [Layer(layer, stack.enter_context(attributes_layer(cache, layer, first_id))) for layer in images]


@contextlib.contextmanager
def attributes_layer(cache: Path, image: Path, first_id: int) -> Iterator[Path | None]:
    """Yield the image's attributes layer, building it if needed, or None if it needs none. Raises StartRefused."""
    entry = cache / f"{_image_key(str(image))}.{_image_stamp(image)}.{first_id}.{_CACHE_FORMAT}"
    layer = entry / "tmpfs"
    with locked_directory(cache, fcntl.LOCK_SH):  # against `drop_unused_layers`
        layer.mkdir(parents=True, exist_ok=True)
        with locked_directory(entry):
            if not (layer / "complete").exists():
                _unmount(layer)  # an interrupted build
                _fill_cache(layer, image, first_id)
                (layer / "complete").touch()
        yield layer / UPPER if (layer / UPPER).exists() else None


def _image_stamp(image: Path) -> str:
    """Return a stamp that changes when the image is replaced under its name."""
    try:
        status = os.lstat(image / ATTRIBUTES_FILE)
    except FileNotFoundError:
        status = os.lstat(image)
    return f"{status.st_ino}.{status.st_ctime_ns}"


def _fill_cache(layer: Path, image: Path, first_id: int) -> None:
    """Mount a tmpfs with the image's attributes and deletions, unless the image is right as it is."""
    with _refusing_malformed():
        deleted = read_layer_file(image).deleted
        needed = _Corrections(
            read_attributes(image), find_linked_files(image), read_privileges(image), read_pipes(image)
        )
    if deleted or any(needed):
        mounts.mount("layer", layer, "tmpfs", MOUNT_FLAGS, "mode=0700,nr_inodes=0")
        namespaces.with_private_mounts(lambda: _build_layer(layer, image, first_id, needed))
        restore_links(layer / UPPER, needed.linked, read_links(image))
        _write_whiteouts(layer / DELETIONS, deleted)


@contextlib.contextmanager
def _refusing_malformed() -> Iterator[None]:
    try:
        yield
    except ImageMalformed as error:
        raise StartRefused(str(error)) from error


def _write_whiteouts(directory: Path, paths: Iterable[bytes]) -> None:
    """Create an overlay whiteout for each path.

    The directory is new and gets no symlink, so untrusted relative paths stay inside it.
    """
    for path in paths:
        whiteout = directory / os.fsdecode(path)
        whiteout.parent.mkdir(parents=True, exist_ok=True)
        os.mknod(whiteout, stat.S_IFCHR, os.makedev(0, 0))


def _build_layer(layer: Path, image: Path, first_id: int, needed: _Corrections) -> None:
    os.chdir(layer)
    mount_overlay(image, first_id, None)
    with closing_fd(os.open(ROOT, os.O_PATH)) as root:
        copy_up(root, needed.linked)
        for path, wanted in needed.attributes.items():
            with _listed_in(image, ATTRIBUTES_FILE, path) as name:
                _set_attributes(root, name, wanted, first_id)
        for path, granted in needed.privileges.items():  # after chown, which removes them
            with _listed_in(image, PRIVILEGES_FILE, path) as name:
                _grant(root, name, granted, first_id)
        for pipe in needed.pipes:
            with _listed_in(image, PIPES_FILE, pipe):
                change_file_type(root, pipe, stat.S_IFIFO)
    mounts.unmount(ROOT, lazy=True)


@contextlib.contextmanager
def _listed_in(image: Path, listing: str, path: str | bytes) -> Iterator[str]:
    """Yield the path as text, and report an OSError as a fault of the listing."""
    name = os.fsdecode(path)
    try:
        yield name
    except OSError as error:
        raise StartRefused(f"{image / listing}: `{name}`: {error.strerror}; push it again") from error


def _set_attributes(root: int, name: str, wanted: Attributes, first_id: int) -> None:
    with closing_fd(open_beneath_no_symlinks(root, name, os.O_PATH | os.O_NOFOLLOW)) as fd:
        os.chown(f"/proc/self/fd/{fd}", first_id + wanted.uid, first_id + wanted.gid)
        if not stat.S_ISLNK(os.fstat(fd).st_mode):
            os.chmod(f"/proc/self/fd/{fd}", wanted.mode)


def _grant(root: int, name: str, granted: Privileges, first_id: int) -> None:
    """Give a file of the overlay its set-id bits and capabilities. Raises OSError.

    Capabilities without an effect are left out: the kernel refuses to run a program that cannot get all of its own.
    """
    granted = granted._replace(permitted=granted.permitted & ~capability_mask(INEFFECTIVE))
    with closing_fd(open_beneath_no_symlinks(root, name, os.O_PATH)) as fd:
        os.chmod(f"/proc/self/fd/{fd}", stat.S_IMODE(os.fstat(fd).st_mode) | granted.set_id)
        if granted.permitted or granted.inheritable:
            os.setxattr(f"/proc/self/fd/{fd}", CAPABILITY_XATTR, granted.xattr(first_id))


def drop_unused_layers(cache: Path, images_in_use: Iterable[str]) -> None:
    """Free the cached layers of all other images. Does nothing while a container is starting."""
    images = set(map(Path, images_in_use))
    keep = {_image_key(os.path.realpath(layer)) for image in images for layer in (image, *lower_layers(image))}
    with contextlib.suppress(OSError), locked_directory(cache, fcntl.LOCK_EX | fcntl.LOCK_NB):
        for entry in cache.iterdir():
            if entry.name.partition(".")[0] not in keep:
                _unmount(entry / "tmpfs")
                remove_tree(entry)


def drop_layers(cache: Path, image: Path) -> None:
    """Free the cached layers of an image from which nothing is being started."""
    with locked_directory(cache, fcntl.LOCK_SH):
        for entry in cache.glob(f"{_image_key(os.path.realpath(image))}.*"):
            _unmount(entry / "tmpfs")
            remove_tree(entry)


def _image_key(image: str) -> str:
    return hashlib.blake2b(os.fsencode(image), digest_size=12).hexdigest()


def _unmount(path: Path) -> None:
    while os.path.ismount(path):
        mounts.unmount(path, lazy=True)
