"""Read `runtime/` and `machine/` into trees of values, and watch directories for changes.

`runtime/site/v1.2.yaml` becomes `site -> v1.2`. An invalid file is skipped and recorded. Changes are detected with
inotify, or by polling, and debounced.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import stat
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.config.errors import ConfigError
from manor.config.loader import load_data
from manor.host.kernel.files import find_mode
from manor.host.kernel.inotify import Watches

log = logging.getLogger(__name__)

DEPTH_MAX: Final = 16
FILES_MAX: Final = 100_000
FILE_BYTES_MAX: Final = 16 * 1024 * 1024
SUFFIX: Final = ".yaml"

_CHANGES: Final = 0xFCE  # sys/inotify.h: whatever is written, made, moved or deleted, the directory itself included
WATCHES_MAX: Final = 1_000  # of one tree; the system's own limit is 8,192 a user or more
LOOK_EVERY_S: Final = 5.0  # where inotify misses some changes
LOOK_ANYWAY_S: Final = 60.0
POLL_S: Final = 1.0  # without inotify
QUIET_S: Final = 0.2
ACT_AT_LATEST_S: Final = 10.0  # longest debounce


class SkippedFile(msgspec.Struct, frozen=True, kw_only=True):
    """One file or directory that was left out."""

    path: str  # below the tree
    message: str


@dataclass(frozen=True, slots=True)
class Tree:
    values: dict[str, Any]
    troubles: tuple[SkippedFile, ...]
    parsed: dict[bytes, Any] = field(default_factory=dict, compare=False, repr=False)  # by the digest of a file


@dataclass(slots=True)
class _Reading:
    root: Path
    troubles: list[SkippedFile] = field(default_factory=list)
    files: int = 0
    known: dict[bytes, Any] = field(default_factory=dict)
    parsed: dict[bytes, Any] = field(default_factory=dict)

    def complain(self, path: Path, message: str) -> None:
        name = str(path.relative_to(self.root)).encode(errors="backslashreplace").decode()
        self.troubles.append(SkippedFile(path=name, message=message))


def read_tree(root: Path, earlier: Tree | None = None) -> Tree:
    """Read all files below `root`; a missing directory is an empty tree.

    Unchanged files of an `earlier` tree are not parsed again.
    """
    reading = _Reading(root, known={} if earlier is None else earlier.parsed)
    return Tree(_read_directory(root, reading, depth=0), tuple(reading.troubles), reading.parsed)


def _read_directory(directory: Path, reading: _Reading, depth: int) -> dict[str, Any]:
    if depth > DEPTH_MAX:
        reading.complain(directory, f"more than {DEPTH_MAX} directories deep")
        return {}
    values: dict[str, Any] = {}
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError:
        return {}
    except OSError as error:
        reading.complain(directory, str(error.strerror))
        return {}
    for name in names:
        path = directory / name
        if name.startswith((".", "#")) or name.endswith("~"):
            continue
        if not name.isprintable():
            reading.complain(path, "a name that is not plain text; rename it")
            continue
        try:
            mode = find_mode(path)
        except OSError as error:
            reading.complain(path, str(error.strerror))
            continue
        if stat.S_ISDIR(mode):
            key, value = name, _read_directory(path, reading, depth + 1)
        elif name.endswith(SUFFIX) and stat.S_ISREG(mode):
            reading.files += 1
            if reading.files == FILES_MAX + 1:
                reading.complain(path, f"more than {FILES_MAX} files; the rest is left out")
            if reading.files > FILES_MAX:
                continue
            try:
                key, value = name.removesuffix(SUFFIX), _read_file(path, reading)
            except (ConfigError, OSError) as error:
                reading.complain(path, str(error).splitlines()[0])
                continue
        else:
            continue
        if key in values:
            reading.complain(path, f"`{key}` is given by another file already")
        else:
            values[key] = value
    return values


def _read_file(path: Path, reading: _Reading) -> Any:
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise OSError(f"larger than {FILE_BYTES_MAX // 1024**2} MiB")
    digest = hashlib.blake2b(os.fsencode(path) + b"\0" + content, digest_size=16).digest()
    reading.parsed[digest] = reading.known[digest] if digest in reading.known else load_data(content, path.name)
    return reading.parsed[digest]


# Watching.


async def watch(directory: Path, act: Callable[[], Awaitable[None]], *, only: Collection[str] = ()) -> None:
    """Call `act` now and after each burst of changes below `directory`, until cancelled.

    With `only`, just the files of these names count, and no subdirectory is read.
    """
    acted = None
    watches = open_watches()
    try:
        while True:
            is_watched = watches is not None and await asyncio.to_thread(_watch_below, watches, directory, only)
            found = await asyncio.to_thread(signature, directory, only)
            if found != acted:
                acted = found
                await act()
            if watches is None:
                await asyncio.sleep(POLL_S)
            elif await _changes(watches, LOOK_ANYWAY_S if is_watched else LOOK_EVERY_S):
                began = time.monotonic()
                while await _changes(watches, QUIET_S) and time.monotonic() - began < ACT_AT_LATEST_S:
                    pass
    finally:
        if watches is not None:
            watches.close()


def open_watches() -> Watches | None:
    """Return an inotify instance, or None if this user has none left; the caller then polls."""
    try:
        return Watches()
    except OSError as error:
        log.warning("inotify.unavailable reason=%s; polling instead (raise fs.inotify.max_user_instances)", error)
        return None


def _watch_below(watches: Watches, directory: Path, only: Collection[str]) -> bool:
    """Add watches recursively. False if polling is needed too, as for the targets of symlinks."""
    waiting, left, links = [directory], WATCHES_MAX, False
    with contextlib.suppress(OSError):
        while waiting and left:
            path = waiting.pop()
            watches.add(path, _CHANGES)
            left -= 1
            entries = _entries(path, only)
            links |= any(entry.is_symlink() for entry in entries)
            waiting += [Path(entry.path) for entry in entries if entry.is_dir()]
        return not waiting and not links
    return False


async def _changes(watches: Watches, within_s: float) -> bool:
    """Wait up to `within_s` for a change, and return whether there was one."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(watches.fd, readable.set)
    try:
        async with asyncio.timeout(within_s):
            await readable.wait()
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(watches.fd)
    return bool(watches.read())


def _entries(directory: str | Path, only: Collection[str]) -> list[os.DirEntry[str]]:
    return [entry for entry in os.scandir(directory) if not only or entry.name in only]


def signature(directory: Path, only: Collection[str] = ()) -> bytes:
    """Return a fingerprint of the tree's names, sizes, times and symlink targets."""
    digest = hashlib.blake2b(digest_size=16)
    _add(digest, str(directory), depth=0, only=only)
    return digest.digest()


def _add(digest: hashlib.blake2b, directory: str, depth: int, only: Collection[str] = ()) -> None:
    try:
        entries = sorted(_entries(directory, only), key=lambda entry: entry.name)
    except OSError as error:
        digest.update(f"{error.errno}".encode())
        return
    for entry in entries:
        try:
            own, target = entry.stat(follow_symlinks=False), entry.stat()
        except OSError:  # removed meanwhile, or a link to nothing
            digest.update(f"{entry.name}\0?".encode(errors="surrogateescape"))
            continue
        facts = (own.st_mtime_ns, own.st_ino, target.st_mtime_ns, target.st_ino, target.st_size, target.st_mode)
        digest.update(f"{entry.name}\0{facts}".encode(errors="surrogateescape"))
        if depth < DEPTH_MAX and entry.is_dir():
            _add(digest, entry.path, depth + 1)
