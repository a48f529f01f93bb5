"""Plans of commands that have run, kept in the user's cache for the next time. Imports next to nothing.

Never in the project: whoever can plant a plan can mount anything. A plan is believed only while everything it stands on
is as it was: who calls, every file that was read or looked for, every file that counts for an image it uses, and the
links that led to the images.
"""

from __future__ import annotations

import marshal
import os
import sys

from manor import VERSION

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from manor.vagga.warm_start.runner import CommandPlan

    # inode, size, mode, times of the last change of content and status in ns; None: there is no such file
    State = tuple[int, int, int, int, int] | None
    Files = tuple[tuple[str, State], ...]

MARKS = ("vagga.yaml", "vagga.local.yaml")  # a directory with one of these is a project
VARIABLES = ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "VAGGA_SETTINGS", "SSL_CERT_FILE")
ALWAYS = ("/etc/passwd", "/etc/subuid", "/etc/subgid", "/usr/bin/bwrap")  # every plan stands on these
FORMAT = 2  # increment when the same project gets a different plan or image
PLANS_MAX = 500
PLAN_BYTES_MAX = 8 << 20
NAME_BYTES_MAX = 255
SETTLED_NS = 2_000_000_000  # what changed later than so before a look may change once more without a sign


def find(words: Sequence[str]) -> tuple[list[CommandPlan], str, Files] | None:
    """The plans for these words, the caller's place in the project, and the files they stand on; None without any."""
    if not words or words[0][:1] in ("", "-", "_"):
        return None
    try:
        here = os.getcwd()
    except OSError:  # somebody has deleted it
        return None
    root = project_above(here)
    place = cache_directory()
    if root is None or place is None:
        return None
    for name in _names(root, words):
        try:
            with open(f"{place}/plans/{name}", "rb") as file:
                status = os.fstat(file.fileno())
                if status.st_uid != os.geteuid() or status.st_mode & 0o077 or status.st_size > PLAN_BYTES_MAX:
                    return None
                caller, files, links, plans = marshal.loads(file.read())
        except (OSError, ValueError, EOFError, TypeError):
            continue
        if len(words) > 1 and name == _names(root, words[:1])[0] and not plans[-1]["takes_words"]:
            continue
        if caller == caller_now(root) and all(map(_link_unchanged, links)):
            return plans, here[len(root) :].lstrip("/"), files
    return None


def unchanged(files: Files) -> bool:
    """Are they all as they were?"""
    return all(state(path) == known for path, known in files)


def save(
    words: Sequence[str],
    root: str,
    plans: Sequence[CommandPlan],
    files: Iterable[tuple[str, State]],
    links: Iterable[str],
    *,
    exact: bool,
    began_ns: int,
) -> None:
    """Keep plans for the next call, if nothing they stand on has changed so late that one more change could be missed.

    Args:
        exact: they hold for these words only.
        began_ns: when the first of the files was looked at.
    """
    place = cache_directory()
    known = {**dict(files), **{path: state(path) for path in ALWAYS}}
    if place is None or any(entry is not None and max(entry[3:]) + SETTLED_NS > began_ns for entry in known.values()):
        return
    leading = tuple((link, os.readlink(link)) for link in links)
    content = marshal.dumps((caller_now(root), tuple(known.items()), leading, list(plans)))  # type: ignore[arg-type]
    names = _names(root, words if exact else words[:1])
    if len(content) > PLAN_BYTES_MAX or (exact and len(words) > 1 and len(names) == 1):
        return
    from pathlib import Path

    from manor.kernel.files import write_whole

    try:
        directory = Path(place, "plans")
        directory.mkdir(mode=0o700, exist_ok=True)
        write_whole(directory / names[-1], content, mode=0o600)
        entries = sorted(directory.iterdir(), key=lambda path: path.stat().st_mtime)
        for old in entries[:-PLANS_MAX]:
            old.unlink()
    except OSError:
        return  # it costs time only


def project_above(directory: str) -> str | None:
    """The nearest directory upwards that is a project."""
    while True:
        for mark in MARKS:
            if os.path.isfile(f"{directory}/{mark}"):
                return directory
        if directory == "/":
            return None
        directory = os.path.dirname(directory)


def cache_directory() -> str | None:
    """The user's cache, made if missing; None if there is none that only we can write to."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.environ.get("HOME", ""), ".cache")
    if not home.startswith("/"):  # nobody's, as in some services
        return None
    place = f"{home}/vagga"
    try:
        if not os.path.isdir(place):
            os.makedirs(place, mode=0o700)
        status = os.stat(place)
    except OSError:
        return None
    return place if status.st_uid == os.geteuid() and not status.st_mode & 0o022 else None


def caller_now(root: str) -> tuple[object, ...]:
    """Who calls, with which release of vagga and Python."""
    return (FORMAT, VERSION, sys.version, root, os.getuid(), os.getgid(), *(os.environ.get(name) for name in VARIABLES))


def state(path: str) -> State:
    """What tells one version of a file, or of a directory's list of names, from the next."""
    try:
        status = os.stat(path, follow_symlinks=False)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mode, status.st_mtime_ns, status.st_ctime_ns


def _link_unchanged(entry: tuple[str, str]) -> bool:
    try:
        return os.readlink(entry[0]) == entry[1]
    except OSError:
        return False


def _names(root: str, words: Sequence[str]) -> list[str]:
    """What the plan for a command may be called: for any words behind its name, and for exactly these."""
    status = os.stat(root)
    name = f"{status.st_dev:x}-{status.st_ino:x}-{words[0]}"
    if len(words) == 1:
        return [name]
    exact = f"{name}-{marshal.dumps(tuple(words[1:]), 2).hex()}"
    return [name, exact] if len(exact) <= NAME_BYTES_MAX else [name]
