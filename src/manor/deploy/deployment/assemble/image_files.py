"""List and read the files of a built image, whether it is on this computer or on a node."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from manor.image_delivery.layers import read_layer_file
from manor.image_delivery.source import shared_layers

ReadFiles = Callable[
    [Path, Collection[str]], Mapping[str, bytes]
]  # an image's root and paths in it -> those that exist

_TEXT_BYTES_MAX: Final = 256 * 1024  # Redis's sample config has over 100 KiB
_BINARY_BYTES_MAX: Final = 64


class ListedFile(NamedTuple):
    size: int
    digest: str


def files_below(root: Path, directory: str) -> dict[bytes, ListedFile]:
    """Return the regular files that vagga has listed below a directory, by their paths without the first slash."""
    from manor.image_delivery.manifest import read_cached_hashes

    files: dict[bytes, ListedFile] = {}
    for layer in (*shared_layers(root).values(), root):
        deletions = read_layer_file(layer)
        files = {path: file for path, file in files.items() if not deletions.hides(path)}
        listed = read_cached_hashes(layer.parent / "files", os.fsencode(directory[1:] + "/"))
        files |= {path: ListedFile(size, digest) for path, (size, _, digest) in listed.items()}
    return files


def read_image_files(root: Path, paths: Collection[str]) -> dict[str, bytes]:
    """Return the start of each regular file among these absolute paths of an image on this machine."""
    layers = (root, *reversed(shared_layers(root).values()))
    contents = {path: _read_file(layers, path) for path in paths}
    return {path: content for path, content in contents.items() if content is not None}


def _read_file(layers: Collection[Path], path: str) -> bytes | None:
    for layer in layers:
        with contextlib.suppress(OSError, ValueError, RuntimeError):
            file = (layer / path.lstrip("/")).resolve()
            if file.is_relative_to(layer.resolve()) and file.is_file():
                with file.open("rb") as opened:
                    start = opened.read(_BINARY_BYTES_MAX)
                    return start if b"\0" in start else start + opened.read(_TEXT_BYTES_MAX)
    return None
