"""Track which pulled images each container was built from, so that a new tag does not grow the cache for ever."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import write_whole
from manor.vagga.image_store.store import Store, in_cache, refuse_link

BUILDS_KEPT: Final = 2  # so that going back to the previous tag pulls nothing

History = list[frozenset[str]]  # the cache entries of each build, oldest first


def record_pulls(store: Store, container: str, entries: Collection[str]) -> None:
    """Nothing is recorded in a shared cache: other projects may need its entries."""
    if entries and store.cache.parent == store.base:
        file, used = in_cache(store.cache, "images") / f".pulls.{container}", frozenset(entries)
        write_whole(file, msgspec.json.encode([*(build for build in _read(file) if build != used), used]))


def release_old_pulls(store: Store, containers: Collection[str], unused_since: float) -> list[Path]:
    """Forget the older builds of these containers, and return the images that only those needed."""
    refuse_link(directory := store.cache / "images")
    released, needed = set[str](), set[str]()
    for file in directory.glob(".pulls.*"):
        history = _read(file)
        if file.name.removeprefix(".pulls.") in containers and len(history) > BUILDS_KEPT:
            released.update(*history[:-BUILDS_KEPT])
            history = history[-BUILDS_KEPT:]
            write_whole(file, msgspec.json.encode(history))
        needed.update(*history)
    unused = (path for path in directory.glob("*") if path.name in released and path.name not in needed)
    return [path for path in unused if path.lstat().st_mtime < unused_since]


def _read(file: Path) -> History:
    refuse_link(file)
    try:
        return msgspec.json.decode(file.read_bytes(), type=History)
    except (OSError, msgspec.MsgspecError):
        return []
