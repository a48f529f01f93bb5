"""Read a directory tree that containers may change at any moment. No symlink is followed."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from typing import Final

from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import Root, open_beneath_no_symlinks

_NOT_THERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


def walk_tree(top: int) -> Iterator[tuple[str, os.stat_result]]:
    waiting = [""]
    while waiting:
        prefix = waiting.pop()
        with closing_fd(open_beneath_no_symlinks(top, prefix or ".", os.O_RDONLY | os.O_DIRECTORY)) as directory:
            for name in os.listdir(directory):
                status = os.lstat(name, dir_fd=directory)
                if stat.S_ISDIR(status.st_mode):
                    waiting.append(f"{prefix}{name}/")
                yield prefix + name, status


@contextlib.contextmanager
def opened_path(top: Root, path: str) -> Iterator[int | None]:
    """Yield an O_PATH descriptor, or None if the path is missing or leads through a symlink."""
    try:
        fd = open_beneath_no_symlinks(top, path, os.O_PATH | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno not in _NOT_THERE:
            raise
        yield None
        return
    with closing_fd(fd):
        yield fd


@contextlib.contextmanager
def opened_file(top: Root, path: str) -> Iterator[int | None]:
    """Yield a descriptor for reading, or None unless the path is a regular file."""
    with opened_path(top, path) as found:
        if found is None or not os.path.isfile(found):
            yield None
            return
        with closing_fd(os.open(f"/proc/self/fd/{found}", os.O_RDONLY)) as fd:
            yield fd
