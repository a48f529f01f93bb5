"""Locate the image to push, with its name and id maps.

A vagga image is the directory `.roots/NAME.HASH/root`, usually reached through the symlink `.vagga/NAME`. The `uid_map`
and `gid_map` beside it translate the subordinate ids that own its files.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from msgspec import Struct

from manor.host.kernel.id_map import IdMap, parse_map
from manor.image_delivery.layers import read_layer_file
from manor.model.delivery_errors import BadUsage, ImageMalformed, NotSupported

ARCHIVES: Final = (".tar", ".tar.gz", ".tgz", ".tar.zst", ".tar.xz", ".tar.bz2")


class Source(Struct, frozen=True):
    root: Path
    name: str | None  # `NAME.HASH` of a vagga image
    uid_map: IdMap | None  # both or none
    gid_map: IdMap | None

    @property
    def needs_id_map(self) -> bool:
        """Whether reading it takes a user namespace. Root needs none."""
        return self.uid_map is not None and os.geteuid() != 0


def shared_layers(root: Path) -> dict[str, Path]:
    """The roots of the layers below a vagga image, by name and lowest first. Raises ImageMalformed."""
    return {name: root.parent.parent / name / "root" for name in read_layer_file(root).below}


def find_source(image: Path) -> Source:
    """Raises BadUsage if there not a directory, NotSupported for an archive."""
    if image.name.endswith(ARCHIVES) and not image.is_dir():
        raise NotSupported(f"{image.name}: pushing an archive")
    try:
        root = image.resolve(strict=True)
    except OSError as error:
        raise BadUsage(f"{image}: {error.strerror}; expected an image directory or a symlink to one") from error
    if not root.is_dir():
        raise BadUsage(f"{image}: not a directory; expected an image directory or a symlink to one")
    maps = [root.parent / "uid_map", root.parent / "gid_map"]
    if not all(path.is_file() for path in maps):
        return Source(root, None, None, None)
    try:
        uid_map, gid_map = (parse_map(path.read_text()) for path in maps)
    except (ValueError, TypeError) as error:
        raise ImageMalformed(f"{root.parent}: uid_map or gid_map must have three numbers per line") from error
    name = root.parent.name if root.name == "root" else root.name
    return Source(root, name, uid_map, gid_map)
