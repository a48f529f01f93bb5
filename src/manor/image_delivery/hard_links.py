"""The hard links that a layer was built with.

A node links all equal files to save space, so its tree cannot tell which links are the image's own. A layer that has
any lists them in `.manor-links` at its top: one line for each inode, with its escaped paths separated by spaces.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from manor.host.kernel.rooted_paths import read_inside
from manor.image_delivery.layers import FILE_BYTES_MAX
from manor.model.path_names import escape_path, unescape_path

LINKS_FILE: Final = ".manor-links"


def format_links(groups: Iterable[Iterable[bytes]]) -> bytes:
    return b"".join(b" ".join(map(escape_path, paths)) + b"\n" for paths in sorted(map(sorted, groups)))


def read_links(root: Path) -> list[list[bytes]]:
    """Return the paths of each inode. They are untrusted, and need not be in the image. Raises OSError."""
    try:
        text = read_inside(root, f"/{LINKS_FILE}", FILE_BYTES_MAX)
    except FileNotFoundError:
        return []
    return [list(map(unescape_path, line.split())) for line in text.splitlines()]
