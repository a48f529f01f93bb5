"""Add to a downloaded backup the files that were written between it and a moment. The volume's next backup has them.

That one alone would not do: it lacks what was deleted after the moment, which may be the very mistake to undo.
"""

from __future__ import annotations

import os
import stat
from contextlib import AbstractContextManager
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import IO, Final

import msgspec

from manor.backup.config import TRANSFER_WITHIN_S
from manor.backup.model import LaterFiles
from manor.backup.restic import Restic, literal_pattern
from manor.kernel.files import remove_tree
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.instance.own_ids import closing_fd

_TOP: Final = "/files"
_PATTERNS_AT_ONCE: Final = 500


class _Listed(msgspec.Struct):
    """A line of `restic ls --json`."""

    type: str = ""
    path: str = ""
    size: int = 0
    mtime: datetime | None = None


def add_later_files(restic: Restic, later: LaterFiles, data: Path, scratch: Path) -> None:
    """Raises BackupFailed, OSError."""
    wanted: list[str] = []

    def read(lines: IO[bytes]) -> None:
        listed = (msgspec.json.decode(line, type=_Listed) for line in lines if line.endswith(b"\n"))
        wanted.extend(file.path for file in listed if _is_wanted(file, later.moment, data))

    restic.run(["ls", "--json", "--no-lock", "--", later.snapshot], within_s=TRANSFER_WITHIN_S, read=read)
    for first in range(0, len(wanted), _PATTERNS_AT_ONCE):
        includes = [f"--include={literal_pattern(path)}" for path in wanted[first : first + _PATTERNS_AT_ONCE]]
        words = ["restore", "--no-lock", f"--target={scratch}", *includes, "--", later.snapshot]
        restic.run(words, within_s=TRANSFER_WITHIN_S)
        with _directory(data, ".") as top:
            _merge(scratch / _TOP.lstrip("/"), top)
        remove_tree(scratch)


def _is_wanted(file: _Listed, moment: int, data: Path) -> bool:
    if file.type not in ("file", "symlink") or file.mtime is None or file.mtime.timestamp() * 1000 >= moment + 1:
        return False
    try:
        path = PurePosixPath(file.path).relative_to(_TOP)
        with _directory(data, str(path.parent)) as parent:
            present = os.lstat(path.name, dir_fd=parent)
    except OSError:
        return True
    is_resized = file.type == "file" and present.st_size != file.size
    return is_resized or abs(present.st_mtime - file.mtime.timestamp()) > 0.001


def _merge(source: Path, target: int) -> None:
    """Move a tree into a directory. Neither side's symlinks are followed."""
    for entry in list(os.scandir(source)):
        try:
            is_directory = stat.S_ISDIR(os.lstat(entry.name, dir_fd=target).st_mode)
        except FileNotFoundError:
            is_directory = False
        if is_directory and entry.is_dir(follow_symlinks=False):
            with _directory(target, entry.name) as below:
                _merge(Path(entry.path), below)
        else:
            remove_tree(entry.name, dir_fd=target)
            os.rename(entry.path, entry.name, dst_dir_fd=target)


def _directory(top: Path | int, path: str) -> AbstractContextManager[int]:
    return closing_fd(open_beneath_no_symlinks(top, path, os.O_DIRECTORY))
