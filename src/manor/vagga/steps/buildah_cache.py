"""The directory in which buildah keeps a Dockerfile's layers. It is used inside the build's user namespace."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel.files import remove_tree, write_whole
from manor.vagga.image_store.buildah_history import (
    forget_old_builds,
    is_due_for_measuring,
    superseded_images,
    unused_images,
)
from manor.vagga.image_store.buildah_storage import COMMITTED, Sweep
from manor.vagga.image_store.sparse import size_of
from manor.vagga.image_store.store import LAST_USE, Store, exclusive_lock, in_cache, locked, refuse_link
from manor.vagga.inputs.mount_keys import short_digest
from manor.vagga.steps.build_root import BuildRoot

# Steps that the last build has replaced only help to undo an edit.
_SUPERSEDED_BYTES_MAX: Final = 128 << 20


def _entry_name(dockerfile: Path) -> str:
    owner = f"{dockerfile} {Path('/proc/self/uid_map').read_text()}"
    return f"buildah/{hashlib.sha256(os.fsencode(owner)).hexdigest()[:24]}"


@contextlib.contextmanager
def locked_cache(guest: BuildRoot, file: str, *, is_fresh: bool = False) -> Iterator[Path]:
    """Lock a Dockerfile's cache for a build, and delete what an interrupted one has left.

    `is_fresh` also deletes all steps. After a mere `--no-cache`, the next build would return to the older ones.
    """
    name = _entry_name(guest.files.root / file)
    with exclusive_lock(guest.cache(name) / LAST_USE, f"builds {file}"):
        cache = guest.cache(f"{name}/data/tmp").parent
        sweep = Sweep(cache)
        sweep.run()
        if is_fresh:
            sweep.discard_storage()
        in_cache(cache, COMMITTED)
        yield cache


def rebuild_key(guest: BuildRoot, file: str, build: str, text: str | None) -> str:
    """Return the part of each step's cache key that stands for the `rebuild` text. It is empty if there never was one.

    The last text stays in effect when the option is removed. Otherwise the steps that it replaced would return.
    """
    last_text = guest.cache(_entry_name(guest.files.root / file)) / f"rebuild-{short_digest(build)}"
    refuse_link(last_text)
    if text:
        write_whole(last_text, text.encode())
        return short_digest(text.encode())
    return short_digest(last_text.read_bytes()) if last_text.exists() else ""


def trim_cache(store: Store, dockerfile: Path, bytes_max: int) -> None:
    """Delete a build's working containers, and old steps. A build that is using the cache does this afterwards.

    Only the last build of each variant stays if the others are large, or the cache exceeds `bytes_max`. Nothing stays
    if it still does.
    """
    name = _entry_name(dockerfile)
    if not (store.cache / name / "data").exists():
        return
    entry = in_cache(store.cache, name)
    with contextlib.suppress(BlockingIOError), locked(entry / LAST_USE, wait=False):
        cache = in_cache(entry, "data")
        sweep = Sweep(cache)
        sweep.run()  # first, because the rest needs free space
        try:
            if old_images := forget_old_builds(cache):
                sweep = Sweep(cache, old_images)
                sweep.run()
        finally:
            if bytes_max:
                _limit_size(cache, sweep.layer_bytes, bytes_max)


def _limit_size(cache: Path, layer_bytes: int, bytes_max: int) -> None:
    lean = Sweep(cache, superseded_images(cache))
    if layer_bytes - lean.layer_bytes > _SUPERSEDED_BYTES_MAX:
        lean.run()
        layer_bytes = lean.layer_bytes
    estimate = layer_bytes + size_of(cache / "export")  # cheap, but without the cache mounts
    if (is_due_for_measuring(cache.parent) or estimate > bytes_max) and size_of(cache) > bytes_max:
        Sweep(cache, unused_images(cache, builds_kept=1)).run()
        if size_of(cache) > bytes_max:
            Sweep(cache).discard_storage()
            remove_tree(cache)


def clean_cache(entry: Path, *, dry_run: bool) -> dict[str, int]:
    """Reduce an idle cache to the last build of each variant. Returns the size of each deleted path."""
    with contextlib.suppress(BlockingIOError), locked(entry / LAST_USE, wait=False):
        cache = entry / "data"
        sweep = Sweep(cache, unused_images(cache, builds_kept=1))
        sizes = {str(path): size_of(path) for path in sweep.paths if not path.is_symlink()}
        if not dry_run:
            sweep.run()
        return sizes
    return {}
