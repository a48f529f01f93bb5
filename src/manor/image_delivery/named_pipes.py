"""The named pipes of a layer, such as those in Postfix's queue directory.

A manifest has no such kind. So each travels as an empty file with its owner, mode and time, and `.manor-pipes` at the
layer's top lists their escaped paths, one on each line. lithos turns them back into pipes in an overlay layer.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from manor.host.kernel.rooted_paths import open_beneath_no_symlinks, read_inside
from manor.image_delivery.layers import FILE_BYTES_MAX
from manor.model.delivery_errors import ImageMalformed
from manor.model.path_names import escape_path, is_relative_path, unescape_path

PIPES_FILE: Final = ".manor-pipes"


def format_pipes(paths: Iterable[str]) -> bytes:
    return b"".join(escape_path(os.fsencode(path)) + b"\n" for path in paths)


def read_pipes(root: Path) -> list[str]:
    """Return their relative paths. Raises ImageMalformed, OSError."""
    try:
        paths = list(map(unescape_path, read_inside(root, f"/{PIPES_FILE}", FILE_BYTES_MAX).splitlines()))
    except FileNotFoundError:
        return []
    for number, path in enumerate(paths, 1):
        if not is_relative_path(path):
            raise ImageMalformed(f"{root / PIPES_FILE}:{number}:1: expected a relative path; build the image again")
    return list(map(os.fsdecode, paths))


def change_file_type(root: Path | int, path: str, file_type: int) -> None:
    """Replace a file with an empty S_IFREG or S_IFIFO of the same owner, mode and time. Raises OSError."""
    parent, name = os.path.split(path)
    directory = open_beneath_no_symlinks(root, parent or ".", os.O_DIRECTORY)
    try:
        above, status = os.fstat(directory), os.lstat(name, dir_fd=directory)
        os.unlink(name, dir_fd=directory)
        os.mknod(name, file_type, dir_fd=directory)
        os.chown(name, status.st_uid, status.st_gid, dir_fd=directory)
        os.chmod(name, stat.S_IMODE(status.st_mode), dir_fd=directory)
        os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=directory)
        os.utime(directory, ns=(above.st_atime_ns, above.st_mtime_ns))
    finally:
        os.close(directory)
