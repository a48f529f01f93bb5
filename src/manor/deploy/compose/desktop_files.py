"""The files that macOS and Windows leave in a directory by themselves. They are no part of a mounted directory."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable
from typing import Final

DESKTOP_FILES: Final = (
    ".DS_Store",
    "._*",  # a file's extended attributes, in a Mac's archives and on foreign file systems
    "__MACOSX",  # the directory in which a Mac's zip files have those
    ".localized",
    "Icon\r",  # a folder's custom icon
    ".Trashes",  # these four are at the top of a disk
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    "Thumbs.db",
    "desktop.ini",
    "Desktop.ini",
    "*:Zone.Identifier",  # the origin of a download, as WSL shows it
)
_NAME: Final = re.compile("|".join(map(fnmatch.translate, DESKTOP_FILES)))


def _is_desktop_file(path: str) -> bool:
    return any(map(_NAME.match, path.split("/")))


def without_desktop_files(paths: Iterable[str]) -> list[str]:
    return [path for path in paths if not _is_desktop_file(path)]
