"""List and read the files of a built image, whether it is on this computer or on a node."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Final

from manor.image_delivery.layers import read_layer_file
from manor.image_delivery.source import shared_layers
from manor.vagga.image_store.file_index import Entry, read_entries

ReadFiles = Callable[
    [Path, Collection[str]], Mapping[str, bytes]
]  # an image's root and paths in it -> those that exist

_TEXT_BYTES_MAX: Final = 256 * 1024  # Redis's sample config has over 100 KiB
_BINARY_BYTES_MAX: Final = 64


def entries_below(root: Path, directory: str) -> dict[str, Entry]:
    """Return what vagga has listed below an absolute directory of an image, by paths relative to that."""
    prefix = f"{directory}/".lstrip("/")
    entries: dict[str, Entry] = {}
    for layer in (*shared_layers(root).values(), root):
        deletions = read_layer_file(layer)
        entries = {path: entry for path, entry in entries.items() if not deletions.hides(os.fsencode(path))}
        with contextlib.suppress(FileNotFoundError):
            entries |= read_entries(layer.parent / "files", prefix)
    return {path.removeprefix(prefix): entry for path, entry in entries.items()}


def files_below(root: Path, directory: str) -> dict[str, Entry]:
    return {path: entry for path, entry in entries_below(root, directory).items() if entry.kind == "f"}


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
