"""Read the commit and repository of the checkout that is being deployed.

Without git or a repository, nothing is known. Functions raise ManorError if git refuses the checkout.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pwd
import re
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.deploy.compose.desktop_files import without_desktop_files
from manor.deploy.compose.git_files import query_checkout, query_git
from manor.http.agent_clock import cluster_time
from manor.model.origin import ANCESTORS_MAX, SHORT_ID_CHARACTERS, Origin

TEXT_CHARACTERS_MAX: Final = 200

_COMMIT: Final = re.compile("[0-9a-f]{40,64}")
_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.:-]*://)(?:.*@)?([^?#]*).*", re.DOTALL)
_LOCAL_FILE: Final = re.compile(r"(^|/)(\.vagga/|\.env[^/]*$)|\.env$")
_SCP_STYLE: Final = re.compile(r"(?:[^/]*@)?([^/:]+:.*)", re.DOTALL)


class Checkout(NamedTuple):
    origin: Origin
    changes: Sequence[str] = ()  # the changed and then the new files, relative to the repository


def read_checkout(directory: Path) -> Checkout:
    """Describe a deployment of the project in `directory`, by this user, now."""
    now = int(1000 * cluster_time())
    deployer = _login()
    with contextlib.suppress(ManorError):
        deployer = query_git(directory, "config", "user.email").strip() or deployer
    # A repository without commits has no HEAD.
    commits = (f"-{1 + ANCESTORS_MAX}", "--ignore-missing", "HEAD", "--")
    log = _git(directory, "log", "--no-show-signature", "--format=%H %ct %s", *commits)
    head, *ancestors = log.split("\n")
    if not head:
        return Checkout(Origin(deployer=_plain(deployer), deployed_at=now))
    commit, committed_at, subject = f"{head} ".split(" ", 2)
    remotes = _git(directory, "remote").splitlines()
    remote = "origin" if "origin" in remotes else next(iter(remotes), None)
    url = remote and _git(directory, "config", f"remote.{remote}.url")
    is_shallow = _git(directory, "rev-parse", "--is-shallow-repository") == "true"
    changes = _read_changes(directory)
    origin = Origin(
        deployer=_plain(deployer),
        deployed_at=now,
        repository=_plain(without_credentials(url)) if url else None,
        directory=_plain(_git(directory, "rev-parse", "--show-prefix").rstrip("/")),
        branch=_plain(_git(directory, "symbolic-ref", "--quiet", "--short", "HEAD")) or None,
        commit=commit,
        subject=_plain(subject.strip()),
        committed_at=int(committed_at) * 1000,
        ancestors=[ancestor[:SHORT_ID_CHARACTERS] for ancestor in ancestors],
        dirty=bool(changes),
        root_commit=None if is_shallow else _git(directory, "rev-list", "--first-parent", "--max-parents=0", commit),
    )
    return Checkout(origin, changes)


def changes_below(directory: str, changes: Iterable[str]) -> list[str]:
    """Return the changes in a directory of the repository. That may itself be in a new one."""
    top = PurePosixPath(directory)
    return [path for path in changes if PurePosixPath(path).is_relative_to(top) or top.is_relative_to(path)]


def _read_changes(directory: Path) -> list[str]:
    """Nobody commits an env file, `.vagga` or a file manager's own files, so those never count as new."""
    status = _git(directory, "status", "--porcelain", "-z", "--no-renames", "--untracked-files=normal")
    entries = [entry.split(maxsplit=1) for entry in status.split("\0") if entry]
    changed = [entry[-1] for entry in entries if entry[0] != "??"]
    new = without_desktop_files(entry[-1] for entry in entries if entry[0] == "??")
    return [_plain(path) for path in (*changed, *itertools.filterfalse(_LOCAL_FILE.search, new))]


def commits_apart(directory: Path, commit: str | None) -> tuple[int, int] | None:
    """Return how many commits only HEAD has, and how many only `commit` has. None if this clone lacks `commit`."""
    if commit is None or not _COMMIT.fullmatch(commit):
        return None
    if not all(_git(directory, "rev-parse", "--quiet", "--verify", f"{one}^{{commit}}") for one in (commit, "HEAD")):
        return None
    only_ours, only_theirs = _git(directory, "rev-list", "--left-right", "--count", f"HEAD...{commit}").split()
    return int(only_ours), int(only_theirs)


def without_credentials(url: str) -> str:
    """Remove the user, password and query: CI systems put tokens in each of them."""
    if match := _URL.fullmatch(url):
        return match[1] + match[2]
    match = _SCP_STYLE.fullmatch(url)
    return match[1] if match else url


def _git(directory: Path, *arguments: str) -> str:
    return os.fsencode(query_checkout(directory, *arguments)).decode(errors="replace").strip()


def _login() -> str:
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # an arbitrary id in a container
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}"


def _plain(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:TEXT_CHARACTERS_MAX]
