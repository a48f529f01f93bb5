"""Store a `CopyPlan` as layers, so that one changed file does not cost its whole tree.

A large plan is divided by a hash of its paths. Each layer depends only on its own entries, and not on the layers below
it or on earlier builds. A change therefore replaces one layer, whose other files are hard links to those of the last.
"""

from __future__ import annotations

import os
import stat
import time
import zlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from manor.vagga.build.cache_keys import digest
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.file_index import Entry, checkout_time
from manor.vagga.image_store.layers import Layer, commit_layer, find_layer, indexed_attributes
from manor.vagga.image_store.store import Store, exclusive_lock
from manor.vagga.image_store.unchanged_files import UnchangedFiles
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.steps.copy_plan import LAYER_ENTRIES_MIN, CopyPlan, PlannedEntry
from manor.vagga.steps.files import InputChanged, copy_selected

_FORMAT: Final = "copied files 1"
_LAYERS_MAX: Final = 16  # of one plan; each is a lower directory of the container's overlay
_SIBLINGS_MAX: Final = 100  # the files of a larger directory do not stay together
_EPOCH: Final = 946_684_800  # 2000, the time of directories and symlinks; zip files cannot store one before 1980

_Share = dict[str, PlannedEntry]


class CopiedLayers:
    """Stores the plans of one step. `purpose` is the same in all its runs. With `force`, nothing is reused."""

    def __init__(self, store: Store, files: ProjectFiles, ids: tuple[str, str], purpose: str, *, force: bool) -> None:
        self._store = store
        self._files = files
        self._ids = ids
        self._purpose = purpose
        self._force = force

    def store(self, plan: CopyPlan, layers_max: int) -> list[Layer]:
        """Return the plan's layers. Raises InputChanged if a file is not as planned."""
        layers = []
        for number, share in enumerate(_divide(plan.entries, min(layers_max, _LAYERS_MAX))):
            key = digest([_FORMAT, self._ids, list(share), [entry[:-1] for entry in share.values()]])[:32]
            with exclusive_lock(self._store.steps / f".{key}.lock", "copies the same files"):
                cached = None if self._force else find_layer(self._store, key)
                layers.append(cached or self._write(key, share, f"{self._purpose}, part {number + 1}"))
        return layers

    def _write(self, key: str, share: _Share, title: str) -> Layer:
        began = time.time()
        unchanged = UnchangedFiles(self._store, title, force=self._force)
        with self._store.unfinished(self._store.layers) as place:
            (diff := place / "diff").mkdir()
            indexed = _index_files(share, indexed_attributes(diff))
            unchanged.take(indexed)
            for path, entry in share.items():
                if path not in unchanged.entries:
                    self._write_entry(diff / path, entry)
            unchanged.link_into(diff)
            layer = commit_layer(
                self._store, place, key=key, below="", ids=self._ids, step=title, seconds=time.time() - began,
                state=BuildState(epoch=_EPOCH), known=unchanged.entries,
            )  # fmt: skip
        unchanged.offer(layer)
        return layer

    def _write_entry(self, place: Path, entry: PlannedEntry) -> None:
        source = entry.source
        if source is None or entry.kind == stat.S_IFDIR:
            place.mkdir()
        elif copy_selected(source, place, self._files) != entry.content:
            raise InputChanged(f"`{source.place}` keeps changing during the build; run it again when it is stable")
        elif entry.kind == stat.S_IFREG:
            os.utime(place, ns=(checkout_time(source.stat),) * 2)
        os.chown(place, *entry.owner, follow_symlinks=False)
        if entry.kind != stat.S_IFLNK:
            place.chmod(entry.mode)


def _index_files(share: _Share, attributes: str) -> dict[str, Entry]:
    """Return the entries that the layer's index will have for its regular files."""
    return {
        path: Entry("f", mode, f"{uid}:{gid}", source.stat.st_size, checkout_time(source.stat), content, attributes)
        for path, (kind, mode, (uid, gid), content, source) in share.items()
        if kind == stat.S_IFREG and source is not None
    }


def _divide(entries: Mapping[str, PlannedEntry], count_max: int) -> list[_Share]:
    """Return the shares of the layers, sorted and each with its parents. Their number changes rarely."""
    count = 1 << (max(1, min(count_max, len(entries) // LAYER_ENTRIES_MIN)).bit_length() - 1)
    parents = [path.rpartition("/")[0] for path in entries]
    sizes = Counter(parents)
    shares = [set[str]() for _ in range(count)]
    for (path, entry), parent in zip(entries.items(), parents, strict=True):
        group = path if entry.kind == stat.S_IFDIR or sizes[parent] > _SIBLINGS_MAX else parent
        share = shares[zlib.crc32(group.encode()) % count]
        share.add(path)
        while parent and parent not in share:
            share.add(parent)
            parent = parent.rpartition("/")[0]
    return [{path: entries[path] for path in sorted(share)} for share in shares if share]
