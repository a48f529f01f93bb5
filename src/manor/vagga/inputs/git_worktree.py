"""Make git work inside containers when the project is a linked worktree, whose repository is outside of it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from manor.host.container.plan import Mount
from manor.host.kernel import rooted_paths
from manor.host.kernel.files import write_whole
from manor.vagga.image_store.store import Store

REPOSITORY: Final = "/run/vagga-git"
POINTER_BYTES_MAX: Final = 8192


def worktree_mounts(project: Path, store: Store) -> list[Mount]:
    """Return read-only mounts of the repository and of a `.git` file that points to it; none for other projects.

    A project can write any path into its `.git` file, so the repository must point back to the project.
    """
    try:
        private = (project / _read_pointer(project, ".git").removeprefix("gitdir: ")).resolve()
        points_back = (private / _read_pointer(private, "gitdir")).resolve() == project / ".git"
    except (OSError, ValueError, RuntimeError):
        return []
    repository = private.parent.parent
    if not points_back or private.parent.name != "worktrees" or private.is_relative_to(project):
        return []
    if not (repository / "HEAD").is_file():
        return []
    pointer = store.base / f".gitdir.{private.name}"
    if not pointer.exists():
        write_whole(pointer, os.fsencode(f"gitdir: {REPOSITORY}/worktrees/{private.name}\n"), durable=True)
    return [
        ("read-only", (str(repository), ""), REPOSITORY, 0, 0),
        ("read-only", store.source(pointer), "/work/.git", 0, 0),
    ]


def _read_pointer(directory: Path, name: str) -> str:
    return os.fsdecode(rooted_paths.read_inside(directory, name, POINTER_BYTES_MAX)).strip()
