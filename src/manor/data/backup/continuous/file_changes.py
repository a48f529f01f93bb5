"""Find what has provably happened to a volume's files between one backup and a moment before the next.

Programs set a file's mtime at will, but not its ctime, which any write, chmod, link or rename moves to the present. So
an entry of the later backup whose ctime is before the moment was just like that at the moment, in its directory.
That directory may have been renamed since. Whatever is not proved stays as in the earlier backup.

A name that is gone proves less: the file may have been moved to a place from which it was deleted after the moment.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import PurePosixPath
from typing import Final

import msgspec

from manor.data.backup.model import BackupFailed
from manor.data.backup.restic import Restic
from manor.data.backup.snapshot_trees import SnapshotTrees

TOP: Final = PurePosixPath("files")  # the volume, in a snapshot
FILE_CLOCK_LAG_MS: Final = 20  # the kernel dates files by its last tick


class ListedFile(msgspec.Struct, gc=False):
    """A line of `restic ls --json`, with the lines below it."""

    name: str = ""  # with U+FFFD for each byte that is no UTF-8
    path: str = ""
    type: str = ""
    size: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0
    ctime: datetime = datetime.max
    children: list[ListedFile] | None = None

    @property
    def changed_at(self) -> int:
        """The latest time at which its last change can have happened."""
        return int(self.ctime.timestamp() * 1000) + FILE_CLOCK_LAG_MS

    def walk(self) -> Iterator[ListedFile]:
        waiting = [self]
        while waiting:
            yield (file := waiting.pop())
            waiting += file.children or ()


@dataclass(frozen=True, slots=True)
class Change:
    path: PurePosixPath  # in the snapshot
    file: ListedFile | None  # None: it was deleted


class SnapshotFiles:
    """A snapshot of a volume's files. Methods raise BackupFailed."""

    def __init__(self, restic: Restic, snapshot: str) -> None:
        self._restic = restic
        self._snapshot = snapshot
        self._trees = SnapshotTrees(restic, snapshot)
        self._named: dict[PurePosixPath, dict[str, ListedFile]] = {}

    @cached_property
    def top(self) -> ListedFile:
        directories = {"": ListedFile(children=[])}

        def add(file: ListedFile) -> None:
            siblings = directories[file.path.rpartition("/")[0]].children
            if file.type == "dir":
                file.children = []
                directories[file.path] = file
            if file.type and siblings is not None:
                file.path = ""
                siblings.append(file)

        self._restic.list_files(self._snapshot, ListedFile, add)
        if f"/{TOP}" not in directories:
            raise BackupFailed("other", f"the snapshot {self._snapshot[:8]} has no files")
        return directories[f"/{TOP}"]

    def last_change(self, latest: int) -> int:
        """Return when the newest change that it has was made. One after `latest` was dated by a wrong clock."""
        return max((file.changed_at for file in self.top.walk() if file.changed_at <= latest), default=0)

    def find(self, path: PurePosixPath) -> ListedFile | None:
        return self.top if path == TOP else self.children(path.parent).get(path.name)

    def children(self, path: PurePosixPath) -> dict[str, ListedFile]:
        """Return what a directory has, by exact names; nothing if there is no such directory."""
        if path not in self._named:
            directory = self.find(path)
            files = (directory.children if directory else None) or []
            names = [file.name for file in files]
            if any("\N{REPLACEMENT CHARACTER}" in name for name in names):
                names = list(self._trees.entries(path))
            self._named[path] = dict(zip(names, files, strict=True))
        return self._named[path]

    def inode(self, path: PurePosixPath) -> int:
        return self._trees.entry(path).inode


@dataclass(kw_only=True)
class Comparison:
    """`witness` shows the volume as it was after `later` had ended."""

    earlier: SnapshotFiles
    later: SnapshotFiles
    witness: SnapshotFiles | None
    moment: int

    def changes(self) -> list[Change]:
        """Return the changes up to the moment. That of a directory precedes those inside it."""
        return self._changes_at(TOP, self.later.top)

    def _changes_at(self, path: PurePosixPath, file: ListedFile) -> list[Change]:
        """Return the changes to a file or tree, provided that it had this path at the moment."""
        earlier = self.earlier.find(path)
        if earlier == file:
            return []
        if file.children is None:
            if earlier is not None and earlier.children and not self._is_unchanged_since:  # that would delete them
                return []
            return [Change(path, file)] if self._is_settled(file) and file.type != "socket" else []
        is_new = earlier is None or earlier.children is None
        changes = [Change(path, file)] if is_new or self._is_settled(file) else []
        children = self.later.children(path)
        deleted = sorted(self.earlier.children(path).keys() - children.keys())
        if deleted and self._is_unchanged_since:
            changes += [Change(path / name, None) for name in deleted]
        for name, child in children.items():
            below = self._changes_at(path / name, child)
            if below and (self._is_settled(file) or self._is_settled(child) or self._has_stayed(path / name)):
                changes += below
        return changes

    def _is_settled(self, file: ListedFile) -> bool:
        return file.changed_at <= self.moment

    def _has_stayed(self, path: PurePosixPath) -> bool:
        """Return whether both backups have the same directory at a path."""
        earlier = self.earlier.find(path)
        return earlier is not None and earlier.type == "dir" and self.earlier.inode(path) == self.later.inode(path)

    @cached_property
    def _is_unchanged_since(self) -> bool:
        """Whether nothing at all has changed since the moment.

        `later` cannot show that: restic records a directory's ctime first, and then skips what is deleted meanwhile.
        """
        snapshots = (self.later, self.witness)
        return all(one is not None and all(map(self._is_settled, one.top.walk())) for one in snapshots)
