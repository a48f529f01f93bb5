"""Cache launch plans for the warm start. Keep this module's imports minimal.

Plans are stored in the user's cache and never in the project, because a forged plan could mount anything. A plan is
valid while the caller, every file that was read or looked for, and the links to its images are unchanged.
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

    # inode, size, mode, mtime and ctime in ns; None if the file does not exist
    State = tuple[int, int, int, int, int] | None
    Files = tuple[tuple[str, State], ...]

MARKS = ("vagga.yaml", "vagga.local.yaml")  # a directory with one of these is a project
VARIABLES = ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "VAGGA_SETTINGS", "SSL_CERT_FILE")
ALWAYS = ("/etc/passwd", "/etc/subuid", "/etc/subgid", "/usr/bin/bwrap")  # inputs of every plan
FORMAT = 2  # increment when the same project gets a different plan or image
PLANS_MAX = 500
PLAN_BYTES_MAX = 8 << 20
NAME_BYTES_MAX = 255
SETTLED_NS = 2_000_000_000  # a file changed this recently could change again with the same timestamp


def find(words: Sequence[str]) -> tuple[list[CommandPlan], str, Files] | None:
    """Return the cached plans for a command line, the relative working directory and the plans' input files."""
    if not words or words[0][:1] in ("", "-", "_"):
        return None
    try:
        here = os.getcwd()
    except OSError:  # the directory was deleted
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
        if caller == caller_fingerprint(root) and all(map(_link_unchanged, links)):
            return plans, here[len(root) :].lstrip("/"), files
    return None


def unchanged(files: Files) -> bool:
    """Whether all files are still in their recorded state."""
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
    """Cache plans, unless an input changed so recently that a further change could go unnoticed.

    Args:
        exact: the plans are valid only for these exact arguments.
        began_ns: when the first input was examined.
    """
    place = cache_directory()
    known = {**dict(files), **{path: state(path) for path in ALWAYS}}
    if place is None or any(entry is not None and max(entry[3:]) + SETTLED_NS > began_ns for entry in known.values()):
        return
    leading = tuple((link, os.readlink(link)) for link in links)
    content = marshal.dumps((caller_fingerprint(root), tuple(known.items()), leading, list(plans)))  # type: ignore[arg-type]
    names = _names(root, words if exact else words[:1])
    if len(content) > PLAN_BYTES_MAX or (exact and len(words) > 1 and len(names) == 1):
        return
    save_in_cache(f"{place}/plans/{names[-1]}", content)


def save_in_cache(file: str, content: bytes) -> None:
    """Write a private file to a directory of the user's cache, which keeps only its newest files."""
    from pathlib import Path

    from manor.host.kernel.files import write_whole

    try:
        directory = Path(file).parent
        directory.mkdir(mode=0o700, exist_ok=True)
        write_whole(Path(file), content, mode=0o600)
        entries = sorted(directory.iterdir(), key=lambda path: path.stat().st_mtime)
        for old in entries[:-PLANS_MAX]:
            old.unlink()
    except OSError:
        return  # the next start is merely slower


def project_above(directory: str) -> str | None:
    """Find the nearest project root at or above a directory."""
    while True:
        for mark in MARKS:
            if os.path.isfile(f"{directory}/{mark}"):
                return directory
        if directory == "/":
            return None
        directory = os.path.dirname(directory)


def cache_directory() -> str | None:
    """Return the user's cache directory, creating it if needed; None if others could write to it."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.environ.get("HOME", ""), ".cache")
    if not home.startswith("/"):  # no home directory, as in some services
        return None
    place = f"{home}/vagga"
    try:
        if not os.path.isdir(place):
            os.makedirs(place, mode=0o700)
        status = os.stat(place)
    except OSError:
        return None
    return place if status.st_uid == os.geteuid() and not status.st_mode & 0o022 else None


def caller_fingerprint(root: str) -> tuple[object, ...]:
    """Return what a plan depends on besides files: versions, user and environment variables."""
    return (FORMAT, VERSION, sys.version, root, os.getuid(), os.getgid(), *(os.environ.get(name) for name in VARIABLES))


def state(path: str) -> State:
    """Return the stat fields that change when a file or a directory's entries change."""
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
    """Return the cache file names for a command: for any arguments, and for exactly these."""
    status = os.stat(root)
    name = f"{status.st_dev:x}-{status.st_ino:x}-{words[0]}"
    if len(words) == 1:
        return [name]
    exact = f"{name}-{marshal.dumps(tuple(words[1:]), 2).hex()}"
    return [name, exact] if len(exact) <= NAME_BYTES_MAX else [name]
