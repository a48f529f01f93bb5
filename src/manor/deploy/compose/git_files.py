"""Query git about a project's checkout. A checkout that git refuses is an error, and never taken for no repository."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError, visible

_WITHIN_S: Final = 30.0
# A hook inherits these variables, which name another repository or index.
_OF_HOOK: Final = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
_NO_NETWORK: Final = {"GIT_NO_LAZY_FETCH": "1", "GIT_TERMINAL_PROMPT": "0"}


class NoGit(ManorError):
    """git is not installed."""


def find_work_tree(directory: Path) -> Path | None:
    return next((top for top in (directory, *directory.parents) if os.path.exists(top / ".git")), None)


def is_ignored(root: Path, directory: Path) -> bool:
    """Return whether the project's .gitignore files exclude a directory.

    An empty repository stands in for the checkout's, whose config and `info/exclude` are personal too.
    """
    top = find_work_tree(root) or root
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
        # git also fails for a path beyond a symlink.
        with contextlib.suppress(ManorError):
            return bool(query_git(top, f"--git-dir={repository}", "--work-tree=.", *settings, *query))
    return False


def tracked_files(directory: Path) -> list[str]:
    """Return the files below a directory that are under version control, relative to it."""
    return list(filter(None, query_checkout(directory, "ls-files", "-z", "--recurse-submodules").split("\0")))


def query_checkout(directory: Path, *arguments: str) -> str:
    """Return the output of `query_git`, or nothing without a repository or without git."""
    with contextlib.suppress(NoGit):
        if os.path.isdir(directory) and find_work_tree(directory) is not None:
            return query_git(directory, *arguments)
    return ""


def query_git(directory: Path, *arguments: str) -> str:
    """Return the output of a git command, for which status 1 means no match. Raises NoGit, ManorError."""
    command = ["git", "--no-optional-locks", "-C", str(directory), *arguments]
    environment = {name: value for name, value in os.environ.items() if name not in _OF_HOOK} | _NO_NETWORK
    problem = visible(f"cannot read the git checkout in {directory}")
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, env=environment, timeout=_WITHIN_S
        )
    except FileNotFoundError:
        raise NoGit(f"{problem}; install git") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ManorError(f"{problem}: {error}; check that `git status` works there") from None
    if done.returncode not in (0, 1):
        cause = os.fsdecode(done.stderr).partition("\n")[0].removeprefix("fatal: ")
        raise ManorError(f"{problem}: {visible(cause)}; `git status` there shows the remedy")
    return os.fsdecode(done.stdout)
