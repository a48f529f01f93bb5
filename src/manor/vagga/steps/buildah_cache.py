"""The directory in which buildah keeps a Dockerfile's layers. It is used inside the build's user namespace."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

from manor.kernel.files import remove_tree
from manor.vagga.image_store.buildah_history import forget_old_builds, is_due_for_measuring
from manor.vagga.image_store.sparse import size_of
from manor.vagga.image_store.store import LAST_USE, Store, exclusive_lock, in_cache, locked
from manor.vagga.steps.build_root import BuildRoot
from manor.vagga.steps.buildah_sandbox import delete_images


def _entry_name(dockerfile: Path) -> str:
    owner = f"{dockerfile} {Path('/proc/self/uid_map').read_text()}"
    return f"buildah/{hashlib.sha256(os.fsencode(owner)).hexdigest()[:24]}"


@contextlib.contextmanager
def locked_cache(guest: BuildRoot, file: str) -> Iterator[Path]:
    name = _entry_name(guest.files.root / file)
    with exclusive_lock(guest.cache(name) / LAST_USE, f"builds {file}"):
        yield guest.cache(f"{name}/data/tmp").parent


@contextlib.contextmanager
def scratch_directory(path: Path) -> Iterator[None]:
    """Create an empty directory in a locked cache, replacing that of a killed build, and delete it afterwards."""
    remove_tree(path)
    path.mkdir()
    try:
        yield
    finally:
        remove_tree(path)


def trim_cache(store: Store, dockerfile: Path, bytes_max: int) -> None:
    """Delete old steps, and everything if the rest is too large. A build that uses the cache does this afterwards."""
    name = _entry_name(dockerfile)
    if not (store.cache / name / "data").exists():
        return
    entry = in_cache(store.cache, name)
    with contextlib.suppress(BlockingIOError), locked(entry / LAST_USE, wait=False):
        cache = in_cache(entry, "data")
        try:
            if unused := forget_old_builds(cache):
                with store.unfinished(entry.parent) as job:
                    delete_images(cache, job, unused)
        finally:  # the above needs free space
            if bytes_max and is_due_for_measuring(entry) and size_of(entry) > bytes_max:
                remove_tree(cache)
