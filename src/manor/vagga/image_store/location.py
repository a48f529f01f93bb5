"""Where a project's store is: its `.vagga`, or for a Compose project a directory in the user's cache.

Linters, file watchers and editors crawl a checkout, and most of them ignore `.gitignore`. So manor creates the store
of a Compose project outside of it, and vagga uses that store wherever it finds one.
"""

from __future__ import annotations

import hashlib
import os
import sys
from pathlib import Path
from typing import Final

from manor.vagga.errors import PreparationError
from manor.vagga.warm_start.plan_cache import MARKS, cache_directory

IN_PROJECT: Final = ".vagga"
PROJECT_FILE: Final = "project"  # in a store outside of its project; it has the project's path

_WITHOUT_OVERLAYS: Final = ("overlay", "nfs", "nfs4", "cifs", "smb3", "9p", "virtiofs", "fuse", "fuseblk", "ecryptfs")


def find_store(root: Path) -> Path:
    """Return the store of the project at `root`. It may not exist yet."""
    cached = _cached_store(root)
    return cached if cached is not None and cached.is_dir() else root / IN_PROJECT


def create_compose_store(root: Path) -> Path:
    """Return the store of a Compose project, after creating it if there is none. Raises PreparationError, OSError."""
    cached = _cached_store(root)
    if cached is not None and not cached.is_dir() and _can_hold_images(cached.parent.parent):
        cached.mkdir(parents=True, exist_ok=True)
    store = find_store(root)
    if store.is_symlink():  # a cloned project may bring its own .vagga
        raise PreparationError(f"{store} is a symbolic link; remove it")
    store.mkdir(exist_ok=True)
    if store == cached and recorded_project(store) is None:
        record_project(store, root.resolve())
    return store


def store_below(directory: Path, root: Path) -> Path:
    """Return the place of a project's store in a directory that several projects share."""
    return directory / f"{root.name}-{hashlib.sha256(os.fsencode(root)).hexdigest()[:8]}"


def record_project(store: Path, root: Path) -> None:
    (store / PROJECT_FILE).write_bytes(os.fsencode(root) + b"\n")


def recorded_project(store: Path) -> Path | None:
    """Return the project of a store that is outside of it. None if the directory is no such store."""
    try:
        path = os.fsdecode((store / PROJECT_FILE).read_bytes()).removesuffix("\n")
    except OSError:
        return None
    return Path(path) if os.path.isabs(path) else None


def cached_stores_directory() -> Path | None:
    cache = cache_directory()
    return None if cache is None else Path(cache, "projects").resolve()


def _cached_store(root: Path) -> Path | None:
    """Return the project's place in the user's cache, or None if its store belongs in the project."""
    if any(os.path.lexists(root / name) for name in (IN_PROJECT, *MARKS)):
        return None
    directory = cached_stores_directory()
    real_root = root.resolve()
    if directory is None or directory.is_relative_to(real_root):  # it would be part of build contexts
        return None
    return store_below(directory, real_root)


def _can_hold_images(directory: Path) -> bool:
    """Return whether builds work on this file system. In a CI job's container, often only the checkout's does."""
    if sys.platform != "linux":  # a node builds, and the store has only descriptions of the images
        return True
    from manor.host.kernel.mounts import read_mounts

    above = [mount for mount in read_mounts() if directory.is_relative_to(mount.target)]
    mount = max(reversed(above), key=lambda mount: len(mount.target), default=None)
    return mount is None or not ("noexec" in mount.options or mount.fstype.partition(".")[0] in _WITHOUT_OVERLAYS)
