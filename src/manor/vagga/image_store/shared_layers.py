"""Split a build into the images of `image_delivery/layers.py`, so that a deployment costs as much as its change.

Consecutive layers of the build cache are merged into shared layers, which are stored as images named by their content.
The boundaries depend only on the layers below them, so a change at the end of a Dockerfile keeps the earlier ones.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from manor.image_delivery.hard_links import LINKS_FILE, format_links
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.image_delivery.named_pipes import PIPES_FILE, change_file_type, format_pipes
from manor.image_delivery.privileges import (
    CAPABILITY_XATTR,
    PRIVILEGES_FILE,
    SET_ID_BITS,
    Privileges,
    format_privileges,
)
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.file_index import Entry, identity_of
from manor.vagga.image_store.layers import Layer, Merged, flatten, merge
from manor.vagga.image_store.store import SHARED_LAYER, Image, ImageMeta, Store, exclusive_lock, write_json
from manor.vagga.warm_start.runner import lock_in_use

LAYERED_FORMAT: Final = "layered 3"  # part of cache keys, so that old and new caches give an image the same name
INDEX_BYTES_MIN: Final = 64 * 1024  # about 500 files; changing it renames every image, which restarts its services


def store_shared_layers(store: Store, layers: Sequence[Layer], ids: tuple[str, str]) -> tuple[str, ...]:
    """Return the names of the images that hold these layers, lowest first. They stay locked until the process exits."""
    names = [_shared_layer(store, group, ids).directory.name for group in _groups(layers)]
    return tuple(reversed(dict.fromkeys(reversed(names))))  # an overlay takes a directory once; the later use decides


def write_layer(layers: Sequence[Layer], below: tuple[str, ...], into: Path) -> Merged:
    """Write what the layers add and delete as a new directory, and return its index."""
    reserved = (LAYER_FILE, LINKS_FILE, PIPES_FILE, PRIVILEGES_FILE)
    entries = {path: found for path, found in merge(layers).entries.items() if path.split("/")[0] not in reserved}
    flatten(Merged(entries), into)
    into.mkdir(exist_ok=True)
    listings = {LAYER_FILE: bytes(LayerFile(below, _deleted_paths(layers, Merged(entries))))}
    if links := _hard_links(Merged(entries), into):
        listings[LINKS_FILE] = format_links(links)
    if privileges := dict(_privileged_files(Merged(entries))):
        listings[PRIVILEGES_FILE] = format_privileges(privileges)
    if pipes := [path for path, (entry, _) in entries.items() if entry.kind == "p"]:
        listings[PIPES_FILE] = format_pipes(pipes)
    for path in pipes:
        change_file_type(into, path, stat.S_IFREG)
        entries[path] = entries[path][0]._replace(kind="f", content=hashlib.sha256().hexdigest()), into
    for name, text in listings.items():
        (file := into / name).write_bytes(text)
        file.chmod(0o644)
        os.utime(file, (0, 0))
        entries[name] = Entry("f", 0o644, "0:0", len(text), 0, hashlib.sha256(text).hexdigest(), ""), into
    return Merged(entries)


def _hard_links(merged: Merged, root: Path) -> list[list[bytes]]:
    """Return the paths of each file that has several in the flattened layer."""
    counts = Counter(entry for entry, _ in merged.entries.values() if entry.kind == "f")
    by_inode = defaultdict(list)
    for path, (entry, _) in merged.entries.items():
        if counts[entry] > 1:
            by_inode[os.lstat(root / path).st_ino].append(os.fsencode(path))
    return [paths for paths in by_inode.values() if len(paths) > 1]


def _privileged_files(merged: Merged) -> Iterator[tuple[bytes, Privileges]]:
    for path, (entry, _) in merged.entries.items():
        if entry.kind == "f" and (entry.mode & SET_ID_BITS or CAPABILITY_XATTR in entry.attributes):
            xattrs = dict(pair.rpartition("=")[::2] for pair in entry.attributes.split(","))
            yield os.fsencode(path), Privileges.of(entry.mode, bytes.fromhex(xattrs.get(CAPABILITY_XATTR, "")))


def write_description(place: Path, meta: ImageMeta, index: str) -> None:
    """Write the files beside an image's root."""
    (place / "files").write_text(index)
    write_json(place / "meta.json", meta)
    for name, text in zip(("uid_map", "gid_map"), meta.ids, strict=True):
        (place / name).write_text(text)


def _groups(layers: Sequence[Layer]) -> Iterator[Sequence[Layer]]:
    start = index_bytes = 0
    for end, layer in enumerate(layers, start=1):
        index_bytes += (layer.directory / "files").stat().st_size
        if index_bytes >= INDEX_BYTES_MIN or end == len(layers):
            yield layers[start:end]
            start, index_bytes = end, 0


def _shared_layer(store: Store, group: Sequence[Layer], ids: tuple[str, str]) -> Image:
    names = [layer.directory.name for layer in group]
    key = hashlib.sha256(" ".join([LAYERED_FORMAT, *names]).encode()).hexdigest()[:32]
    with exclusive_lock(store.versions / f".{SHARED_LAYER}.{key}.lock", "stores the same layer"):
        while True:
            image = store.find(SHARED_LAYER, key) or _commit(store, group, ids, key)
            with contextlib.suppress(FileNotFoundError):  # it was collected just now
                lock_in_use(str(image.last_use))
                return image


def _commit(store: Store, group: Sequence[Layer], ids: tuple[str, str], key: str) -> Image:
    began = time.time()
    with store.unfinished(store.roots) as place:
        merged = write_layer(group, (), place / "root")
        index = merged.text()
        meta = ImageMeta(
            name=SHARED_LAYER, identity=identity_of(index), version="", made_from={}, ids=ids,
            layers=[], epoch=0, started_at=began, seconds=time.time() - began, size=merged.size,
            files=len(merged.entries), state=BuildState(),
        )  # fmt: skip
        write_description(place, meta, index)
        return store.commit(place, meta, key)


def _deleted_paths(layers: Sequence[Layer], merged: Merged) -> frozenset[bytes]:
    """The whiteouts and opaque directories, without those that another one or a file above them makes needless."""
    marked = LayerFile(deleted=frozenset(os.fsencode(path) for layer in layers for path in layer.hiding_paths()))
    directories = {b"", *(os.fsencode(path) for path, (entry, _) in merged.entries.items() if entry.kind == "d")}
    parents = {path: path.rpartition(b"/")[0] for path in marked.deleted - {b"."}}
    return frozenset(path for path, parent in parents.items() if parent in directories and not marked.hides(parent))
