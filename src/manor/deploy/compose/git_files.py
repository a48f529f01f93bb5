"""Query git about a project's files, without the settings of whoever runs it. Without git, nothing is found."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path


def is_ignored(root: Path, directory: Path) -> bool:
    """Return whether the project's .gitignore files exclude a directory.

    An empty repository stands in for the checkout's, whose config and `info/exclude` are personal too.
    """
    top = next((parent for parent in (root, *root.parents) if os.path.exists(parent / ".git")), root)
    if top == Path(os.path.expanduser("~")):  # a repository of dotfiles
        top = root
    parents = (parent for parent in (directory, *directory.parents) if parent.is_relative_to(top))
    if not any(os.path.exists(parent / ".gitignore") for parent in parents):
        return False
    with tempfile.TemporaryDirectory() as repository:
        Path(repository, "objects").mkdir()
        Path(repository, "refs").mkdir()
        Path(repository, "HEAD").write_text("ref: refs/heads/main\n")
        settings = ("-c", f"core.excludesFile={os.devnull}", "-c", "core.ignoreCase=false")
        query = ("check-ignore", "--no-index", "--", f"{directory}/")
        return bool(_git(top, f"--git-dir={repository}", "--work-tree=.", *settings, *query))


def tracked_files(directory: Path) -> list[str]:
    """Return the files below a directory that are under version control, relative to it."""
    output = _git(directory, "ls-files", "-z", "--recurse-submodules")
    return [os.fsdecode(path) for path in output.split(b"\0") if path]


def _git(directory: Path, *arguments: str) -> bytes:
    """Return the output of a git command, or nothing if it fails."""
    of_hook = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
    environment = {name: value for name, value in os.environ.items() if name not in of_hook}
    command = ["git", "-C", str(directory), *arguments]
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, env=environment, check=True
        ).stdout
    except (OSError, subprocess.CalledProcessError):
        return b""
