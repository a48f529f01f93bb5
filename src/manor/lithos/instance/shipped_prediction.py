"""Make the decisions of a merge of shipped files, and only remember the changes that they would lead to."""

from __future__ import annotations

import os
import posixpath
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from manor.host.kernel.live_tree import opened_path
from manor.host.lithos_files.shipped_updates import Entry, ShippedFiles
from manor.lithos.instance.shipped_files import Merge
from manor.lithos.instance.shipped_marks import ShippedMarks


@dataclass(kw_only=True)
class Prediction(Merge):
    """A merge into a written directory that leaves it as it is."""

    is_written: bool = True
    # These paths would be installed or, with None, deleted.
    _changes: dict[str, Entry | None] = field(default_factory=dict, init=False)
    # The paths that would lose their marks are listed by their directories.
    _unmarked: dict[str, list[str]] = field(default_factory=dict, init=False)

    def run(self, before: ShippedFiles, wanted: ShippedFiles) -> None:
        """Fill the attributes as an `Update` would. Raises OSError."""
        self._merge(before, wanted)

    def _read(self, path: str) -> Entry | None:
        return self._changes.get(path) if self._is_changed(path) else super()._read(path)

    def _holds(self, path: str, entry: Entry | None) -> bool:
        return self._changes.get(path) == entry if self._is_changed(path) else super()._holds(path, entry)

    def _is_changed(self, path: str) -> bool:
        return path in self._changes or any(str(parent) in self._changes for parent in PurePosixPath(path).parents)

    def _has_marks_in(self, directory: str) -> bool:
        return ShippedMarks(self.target).has_any_in(directory, besides=self._unmarked.get(directory, ()))

    def _delete(self, path: str, shipped: Entry) -> None:
        self._unmarked.setdefault(posixpath.dirname(path), []).append(path)
        if shipped.kind != "directory" or all(f"{path}/{name}" in self._changes for name in self._list(path)):
            self._changes[path] = None

    def _list(self, directory: str) -> list[str]:
        with opened_path(self.target, directory) as fd:
            return [] if fd is None else os.listdir(f"/proc/self/fd/{fd}")

    def _put(self, path: str, before: Entry | None, wanted: Entry, *, replaces: bool) -> bool:
        if (directory := posixpath.dirname(path)) and not Entry("directory").is_same(self._read(directory)):
            return False
        self._changes[path] = wanted
        return True
