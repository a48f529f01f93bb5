"""Read restic's trees, which alone have a file's inode, attributes and exact name. Each takes a run of restic."""

from __future__ import annotations

import os
import re
import stat
from datetime import datetime
from pathlib import PurePosixPath
from typing import Final

import msgspec

from manor.data.backup.model import BackupFailed
from manor.data.backup.restic import Restic
from manor.host.backup_settings import TRANSFER_WITHIN_S

_GO_MODE_BITS: Final = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}
_GO_ESCAPE: Final = re.compile(rb"\\(?:x..|u.{4}|U.{8}|.)")


class _Attribute(msgspec.Struct):
    name: str
    value: bytes | None = None


class TreeEntry(msgspec.Struct):
    """A file or directory in a tree."""

    name: str  # as Go quotes it
    mtime: datetime
    mode: int = 0
    uid: int = 0
    gid: int = 0
    device_id: int = 0
    inode: int = 0
    links: int = 0
    subtree: str | None = None
    extended_attributes: list[_Attribute] | None = None


class _Tree(msgspec.Struct):
    nodes: list[TreeEntry]


class _Root(msgspec.Struct):
    tree: str


class SnapshotTrees:
    """Paths are relative to the top of the snapshot. Methods raise BackupFailed."""

    def __init__(self, restic: Restic, snapshot: str) -> None:
        self._restic = restic
        self._snapshot = snapshot
        self._directories: dict[PurePosixPath, dict[str, TreeEntry]] = {}

    def entries(self, directory: PurePosixPath) -> dict[str, TreeEntry]:
        """Return a directory's entries by their names, in the order of `restic ls`."""
        if directory not in self._directories:
            if directory.parts:
                tree = self.entry(directory).subtree or ""
            else:
                tree = msgspec.json.decode(self._cat("snapshot", self._snapshot), type=_Root).tree
            nodes = msgspec.json.decode(self._cat("blob", tree), type=_Tree).nodes
            self._directories[directory] = {_unquoted(node.name): node for node in nodes}
        return self._directories[directory]

    def entry(self, path: PurePosixPath) -> TreeEntry:
        if (entry := self.entries(path.parent).get(path.name)) is None:
            raise BackupFailed("other", f"restic lists {str(path)!r}, but the snapshot's tree lacks it")
        return entry

    def _cat(self, kind: str, id: str) -> bytes:
        return self._restic.run(["cat", "--quiet", "--no-lock", "--", kind, id], within_s=TRANSFER_WITHIN_S)


def permissions(go_mode: int) -> int:
    """Return the argument of `chmod` for a mode that restic has recorded."""
    return go_mode & 0o777 | sum(bit for go_bit, bit in _GO_MODE_BITS.items() if go_mode & go_bit)


def _unquoted(name: str) -> str:
    """Undo Go's `strconv.Quote`. Its escapes are Python's, except that `\\x` is a byte."""

    def unescaped(escape: re.Match[bytes]) -> bytes:
        return escape[0].decode("unicode_escape").encode("latin-1" if escape[0][1:2] == b"x" else "utf-8")

    return os.fsdecode(_GO_ESCAPE.sub(unescaped, name.encode()))
