"""Take the files that a step would write again from its previous layer, as hard links.

`.steps/` links to that layer under a key that leaves out the content. A file is taken only if the layer's index has
exactly the entry that writing it would give, so the result is the same as without a previous layer.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from collections.abc import Mapping
from pathlib import Path

from manor.vagga.image_store.file_index import Entry
from manor.vagga.image_store.layers import Layer, LayerReader, copy_one, find_layer
from manor.vagga.image_store.store import Store, replace_link


class UnchangedFiles:
    """The files of one run of a step. `purpose` is the same in all its runs. With `force`, none is taken."""

    def __init__(self, store: Store, purpose: str, *, force: bool) -> None:
        self._store = store
        self._key = "latest-" + hashlib.sha256(purpose.encode()).hexdigest()[:32]
        self._previous = None if force else find_layer(store, self._key)
        self.entries: dict[str, Entry] = {}  # those that are taken

    def take(self, wanted: Mapping[str, Entry]) -> None:
        """Choose among the files that the step is about to write, by their paths in the layer."""
        if self._previous is None:
            return
        with open(self._previous.directory / "files", encoding="utf-8") as index:
            lines = set(index)
        with contextlib.closing(LayerReader()) as reader:
            for path, entry in wanted.items():
                try:
                    if entry.line(path) in lines and _is_intact(reader.lstat(self._previous.diff, path), entry):
                        self.entries[path] = entry
                except OSError:  # it is written again
                    continue

    def link_into(self, diff: Path) -> None:
        """Add the files to the new layer, which has their directories and is no longer mounted."""
        if self._previous is None:
            return
        with contextlib.closing(LayerReader()) as reader:
            for path in self.entries:
                if not reader.link(self._previous.diff, path, f"{diff}/{path}"):
                    source = reader.find(self._previous.diff, path)
                    copy_one(source, f"{diff}/{path}", os.lstat(source))

    def offer(self, layer: Layer) -> None:
        """Make the new layer the one that the next run takes from."""
        replace_link(self._store.steps / self._key, f"../.layers/{layer.directory.name}")


def _is_intact(status: os.stat_result, entry: Entry) -> bool:
    """Return whether a file, which images share, is still as indexed. Its time is clamped, so a write shows."""
    found = (status.st_mode, f"{status.st_uid}:{status.st_gid}", status.st_size, status.st_mtime_ns)
    return found == (stat.S_IFREG | entry.mode, entry.owner, entry.size, entry.time)
