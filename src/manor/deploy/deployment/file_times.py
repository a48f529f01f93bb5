"""The file times with which a Compose service's image is delivered.

Those of the image come from its build. A mounted project file gets the time that it has here and now, which the build
leaves out: otherwise a new checkout would give the image another name, and restart the service.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterable
from pathlib import Path

from manor.deploy.compose.steps import CopyStep, GeneratedStep
from manor.host.lithos_files.tracked_files import CONTENT_DIRECTORY
from manor.image_delivery.source import shared_layers
from manor.vagga.image_store.file_index import read_entries
from manor.vagga.inputs.path_rules import below_work


def mounted_paths(steps: Iterable[GeneratedStep], root: Path) -> dict[str, Path]:
    """Map the paths in an image to the project's paths that a service's build steps copy there."""
    copies = (step for step in steps if isinstance(step, CopyStep))
    return {copy.path.lstrip("/"): root / (below_work(copy.source) or ".") for copy in copies}


def mounted_layers(root: Path) -> dict[str, Path]:
    """Return those of a service's `shared_layers` that hold mounted files. The others are its base."""
    return {name: layer for name, layer in shared_layers(root).items() if _holds_mounts(layer)}


def _holds_mounts(layer: Path) -> bool:
    """The index is sorted, and such a layer has nothing but the way to them before the mounted files."""
    with contextlib.suppress(OSError), open(layer.parent / "files", "rb") as index:
        return any(line.endswith(f" {CONTENT_DIRECTORY[1:]}\n".encode()) for line in itertools.islice(index, 3))
    return False


def image_times(image_root: Path, mounted: dict[str, Path]) -> dict[bytes, int]:
    """Return the time of each path in a vagga image, in seconds."""
    times = {path: entry.time // 10**9 for path, entry in read_entries(image_root.parent / "files").items()}
    for inside, source in mounted.items():
        for path in [path for path in times if path == inside or path.startswith(f"{inside}/")]:
            # The path may be a mount point, or deleted since the build.
            with contextlib.suppress(OSError):
                times[path] = int(os.lstat(f"{source}{path.removeprefix(inside)}").st_mtime)
    return {os.fsencode(path): time for path, time in times.items()}
