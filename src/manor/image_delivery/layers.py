"""Layered images: an image that holds only some files, and names the images in the same directory that have the rest.

Each of them has a file `.manor-layer` at its top:

    manor-layer 1
    below layer.3f9c0a17d2b84e65
    deleted var/cache/apt

`below` lines name all lower layers, lowest first; only those of the topmost image count. A `deleted` path is removed
from the lower layers before the image's own files are added. The file is untrusted input.

Only a Compose service's config and mounted files are in its own image, so a changed setting sends a few kilobytes. As
in Docker, a file that a later step deletes may still reach the nodes in a lower layer. verwalter reports an image once
it has all layers, so the scheduler knows nothing of them.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import posixpath
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence, Set
from pathlib import Path
from typing import Final

from msgspec import Struct

from manor.host.kernel.rooted_paths import read_inside
from manor.model.delivery_errors import ImageMalformed
from manor.model.path_names import COMPONENT, escape_path, is_relative_path, unescape_path

LAYER_FILE: Final = ".manor-layer"
HEADER: Final = b"manor-layer 1"
_CACHED_IMAGES: Final = 512
LAYERS_MAX: Final = 64
FILE_BYTES_MAX: Final = 64 << 20
SYMLINKS_MAX: Final = 40  # in one path, as in Linux


class LayerFile(Struct, frozen=True):
    below: tuple[str, ...] = ()
    deleted: frozenset[bytes] = frozenset()

    def __bytes__(self) -> bytes:
        lines = [HEADER, *(b"below " + name.encode() for name in self.below)]
        return b"\n".join([*lines, *(b"deleted " + escape_path(path) for path in sorted(self.deleted)), b""])

    def hides(self, path: bytes) -> bool:
        """Whether the path, or a directory above it, is deleted."""
        while path and path not in self.deleted:
            path = path.rpartition(b"/")[0]
        return bool(path)


def read_layer_file(root: Path) -> LayerFile:
    """An image without the file has nothing below it. Raises ImageMalformed."""
    file = root / LAYER_FILE
    if not os.path.lexists(file):
        return LayerFile()
    try:
        text = read_inside(root, f"/{LAYER_FILE}", FILE_BYTES_MAX)
    except OSError as error:
        raise ImageMalformed(f"{file}:1:1: {error.strerror}; deliver the image again") from error
    header, *lines = text.splitlines() or [b""]
    if header != HEADER:
        raise ImageMalformed(f"{file}:1:1: expected `{HEADER.decode()}`; for a newer format, upgrade manor here")
    below, deleted = list[str](), set[bytes]()
    for number, line in enumerate(lines, 2):
        keyword, _, value = line.partition(b" ")
        if keyword == b"below" and COMPONENT.fullmatch(value.decode("latin-1")) and len(below) < LAYERS_MAX:
            below.append(value.decode())
        elif keyword == b"deleted" and is_relative_path(path := unescape_path(value)):
            deleted.add(path)
        else:
            expected = f"up to {LAYERS_MAX} lines `below IMAGE`, or `deleted PATH` without `.` or `..`"
            raise ImageMalformed(f"{file}:{number}:1: expected {expected}; build the image again")
    return LayerFile(tuple(below), frozenset(deleted))


def lower_layers(image: Path) -> list[Path]:
    """The layers below a delivered image, topmost first. A malformed image has none, and is refused when it starts."""
    return [image.parent / name for name in _names_below(image)]


def missing_layers(image: Path) -> list[Path]:
    parent = os.path.dirname(image)
    return [image.parent / name for name in _names_below(image) if not os.path.isdir(os.path.join(parent, name))]


def _names_below(image: Path) -> tuple[str, ...]:
    """Return the names of the lower layers. A node asks this of all its images at each delivery, so it is cached."""
    try:
        status = os.lstat(f"{image}/{LAYER_FILE}")
        return _read_names_below(str(image), (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    except (OSError, ImageMalformed):
        return ()


@functools.lru_cache(maxsize=_CACHED_IMAGES)
def _read_names_below(image: str, _version: tuple[int, ...]) -> tuple[str, ...]:
    return tuple(map(sys.intern, reversed(read_layer_file(Path(image)).below)))


def locate(image: Path, path: str, *, lower: list[Path] | None = None) -> tuple[Path, str]:
    """Return the layer that has a path of a delivered image, and the path there. Open it with `rooted_paths`.

    Symlinks are followed across layers, as the overlay would. An image that is not delivered needs its `lower` layers,
    topmost first. Raises OSError.
    """
    lower = lower or lower_layers(image)
    if not lower:
        return image, path
    layers, found = _resolve(_read_layers([image, *lower]), path)
    return layers[0][0], f"/{found}"


def find_named(image: Path, directories: Iterable[str], names: Set[str]) -> set[str]:
    """Return the paths in these directories of a delivered image that have one of the names in any layer.

    A higher layer may have deleted such a path. One listing is far cheaper than a `locate` of each.
    """
    found = set()
    with contextlib.suppress(OSError):
        root = _read_layers([image, *lower_layers(image)])
        for directory in directories:
            with contextlib.suppress(OSError):
                layers, inside = _resolve(root, directory)
                for layer, _ in layers:
                    found |= {f"{directory}/{name}" for name in os.listdir(f"{layer}/{inside}") if name in names}
    return found


def list_files(image: Path, directory: str) -> Iterator[tuple[str, Path]]:
    """Yield the regular files below a directory of a delivered image: the path relative to that, and the file.

    Symlinks lead to the directory, but none in it is followed. Raises OSError.
    """
    layers, top = _resolve(_read_layers([image, *lower_layers(image)]), directory)
    waiting = [(layers, "")]
    while waiting:
        layers, relative = waiting.pop()
        for name in {name for layer, _ in layers for name in os.listdir(layer / top / relative)}:
            inside = posixpath.join(top, relative, name)
            try:
                found = _layers_with(layers, inside)
            except FileNotFoundError:  # a later layer has deleted it
                continue
            mode = os.lstat(found[0][0] / inside).st_mode
            if stat.S_ISDIR(mode):
                waiting.append((found, f"{relative}{name}/"))
            elif stat.S_ISREG(mode):
                yield relative + name, found[0][0] / inside


def _read_layers(layers: Sequence[Path]) -> list[tuple[Path, LayerFile]]:
    try:
        return [(layer, read_layer_file(layer)) for layer in layers]
    except ImageMalformed as error:
        raise OSError(errno.EINVAL, str(error)) from error


def _resolve(layers: list[tuple[Path, LayerFile]], path: str) -> tuple[list[tuple[Path, LayerFile]], str]:
    """Return the layers that make up a path, topmost first, and the relative path without symlinks."""
    # There is one stack for `/`, and one for each of `names`.
    stacks = [layers]
    names, remaining, links = list[str](), path.split("/")[::-1], 0
    while remaining:
        name = remaining.pop()
        if name == ".." and names:
            del names[-1], stacks[-1]
        if name in ("", ".", ".."):
            continue
        inside = "/".join([*names, name])
        found = _layers_with(stacks[-1], inside)
        if not os.path.islink(topmost := found[0][0] / inside):
            names.append(name)
            stacks.append(found)
            continue
        if (links := links + 1) > SYMLINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        target = os.readlink(topmost)
        remaining += target.split("/")[::-1]
        if target.startswith("/"):
            del names[:], stacks[1:]
    return stacks[-1], "/".join(names)


def _layers_with(parents: Sequence[tuple[Path, LayerFile]], path: str) -> list[tuple[Path, LayerFile]]:
    """Of the layers that make up a directory, those that make up one of its entries. Raises OSError if none does."""
    found: list[tuple[Path, LayerFile]] = []
    for layer, file in parents:
        try:
            if not stat.S_ISDIR(os.lstat(layer / path).st_mode):
                return found or [(layer, file)]
            found.append((layer, file))
        except FileNotFoundError:
            pass
        if os.fsencode(path) in file.deleted:
            break
    if not found:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    return found
