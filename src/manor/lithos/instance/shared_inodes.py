"""Give each file of an image an inode of its own, although the node stores equal files as hard links.

Programs notice those links: `cp -a` and `tar` reproduce them, and cron and Postfix distrust a file that has several.
Copying up a file's metadata in an overlay separates it, while its content stays shared on disk and in the page cache.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks


class LinkedFile(NamedTuple):
    inode: int
    mtime_ns: int


def find_linked_files(image: Path) -> dict[str, LinkedFile]:
    """Return the files that have several links by relative path, those of a directory together. Raises OSError."""
    found = {}
    prefixes = [""]
    while prefixes:
        prefix = prefixes.pop()
        with closing_fd(open_beneath_no_symlinks(image, prefix or ".", os.O_DIRECTORY)) as directory:
            for name in os.listdir(directory):
                status = os.lstat(name, dir_fd=directory)
                if stat.S_ISDIR(status.st_mode):
                    prefixes.append(f"{prefix}{name}/")
                elif stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
                    found[prefix + name] = LinkedFile(status.st_ino, status.st_mtime_ns)
    return found


def copy_up(overlay: int, files: Mapping[str, LinkedFile]) -> None:
    """Copy the files' metadata to the upper layer, by setting the time that they already have. Raises OSError."""
    for parent, paths in itertools.groupby(files, os.path.dirname):
        with closing_fd(open_beneath_no_symlinks(overlay, parent or ".", os.O_PATH)) as directory:
            for path in paths:
                time = files[path].mtime_ns
                try:
                    os.utime(os.path.basename(path), ns=(time, time), dir_fd=directory, follow_symlinks=False)
                except OSError as error:
                    if error.errno != errno.EOVERFLOW:  # an owner outside the id map, which delivery never makes
                        raise


def restore_links(upper: Path, files: Mapping[str, LinkedFile], groups: Iterable[Iterable[bytes]]) -> None:
    """Link the copies of each group again, in an unmounted upper layer. Raises OSError.

    Paths that do not share an inode on disk stay separate. Linking through the overlay would limit paths to 256 bytes.
    """
    for group in groups:
        first_paths: dict[int, str] = {}
        for path in map(os.fsdecode, group):
            if path in files and (first := first_paths.setdefault(files[path].inode, path)) != path:
                _replace_with_link(upper, first, path)


def _replace_with_link(top: Path, source: str, target: str) -> None:
    parent, name = os.path.split(target)
    with (
        closing_fd(open_beneath_no_symlinks(top, source, os.O_PATH)) as file,
        closing_fd(open_beneath_no_symlinks(top, parent or ".", os.O_DIRECTORY)) as directory,
    ):
        before = os.fstat(directory)
        os.unlink(name, dir_fd=directory)
        os.link(f"/proc/self/fd/{file}", name, dst_dir_fd=directory)
        os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))
