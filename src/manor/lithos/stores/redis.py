"""Observe which files Redis or Valkey has, and which of them a server loads.

A server holds its append-only log open. It reads a snapshot once, so `SnapshotReads` watches from before its start.
Neither needs a password.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from manor.kernel import inotify, process
from manor.kernel.live_tree import opened_path
from manor.lithos.stores.files import Content, fingerprint_of, list_entries, read_start, read_statuses, subdirectories
from manor.volumes.engines import REDIS

_MANIFEST: Final = ".manifest"  # follows the log's name, since Redis 7
_LOG_PART: Final = re.compile(r"\.[0-9]+\.incr\.aof\Z")
_SNAPSHOT_HEADER: Final = re.compile(rb"REDIS[0-9]{4}|VALKEY[0-9]{3}")
_START_BYTES: Final = 4096
# From Redis's rdb.h:
_AUXILIARY_FIELD: Final = 0xFA
_END_OF_FILE: Final = 0xFF
_CHECKSUM_BYTES: Final = 8
_SHORT_STRING_MAX: Final = 63
_INTEGER_BYTES: Final = {0xC0: 1, 0xC1: 2, 0xC2: 4}
_IDLE_SETTLES_S: Final = 2.0
_BUSY_SETTLES_S: Final = 10.0
_KEPT_SUFFIX: Final = ".before-update"


def find_contents(top: int, entries: Mapping[str, os.DirEntry[str]]) -> Iterator[Content]:
    """Yield the snapshots and logs that a server could load if this were its directory."""
    if _logs_among(entries):  # its files are the parts of a log of the directory above
        return
    for name, entry in entries.items():
        if not entry.is_file(follow_symlinks=False) or name.endswith(_KEPT_SUFFIX) or name.startswith("temp-"):
            continue
        if name.endswith(".aof"):
            yield _content(top, [name], log=name)
        elif _SNAPSHOT_HEADER.match(read_start(top, name, _START_BYTES)):
            yield _content(top, [name], snapshot=name)
    for directory in subdirectories(entries):
        for log, parts in _logs_among(list_entries(top, directory)).items():
            yield _content(top, [f"{directory}/{part}" for part in parts], log=f"{directory}/{log}")


def _logs_among(names: Mapping[str, object]) -> dict[str, list[str]]:
    """Return the logs that have a manifest in a directory, each with its parts."""
    logs = (name.removesuffix(_MANIFEST) for name in names if name.endswith(_MANIFEST))
    parts = {
        log: [name for name in names if re.fullmatch(rf"{re.escape(log)}(\..+\.(aof|rdb))?", name)] for log in logs
    }
    return {log: files for log, files in parts.items() if files}


def _content(top: int, files: list[str], *, snapshot: str = "", log: str = "") -> Content:
    statuses = read_statuses(top, files)
    return Content(
        engine=REDIS.name,
        has_data=not all(_is_empty(read_start(top, file, _START_BYTES)) for file in statuses),
        fingerprint=fingerprint_of(statuses),
        snapshot=snapshot,
        log=log,
        changed_ns=max((status.st_mtime_ns for status in statuses.values()), default=0),
    )


def _is_empty(start: bytes) -> bool:
    """Return whether a file has nothing, or only a snapshot that ends after its auxiliary fields."""
    header = _SNAPSHOT_HEADER.match(start)
    if header is None:
        return not start
    position = header.end()
    with contextlib.suppress(IndexError, KeyError):  # a longer or compressed field, which may be anything
        while start[position] == _AUXILIARY_FIELD:
            position = _after_string(start, _after_string(start, position + 1))
        return start[position] == _END_OF_FILE and len(start) <= position + 1 + _CHECKSUM_BYTES
    return False


def _after_string(content: bytes, position: int) -> int:
    length = content[position]
    return position + 1 + (length if length <= _SHORT_STRING_MAX else _INTEGER_BYTES[length])


def open_log(pid: int, *, idle_s: float = _IDLE_SETTLES_S) -> str | None:
    """Return a server's log as `Content` names it, or "" if it has none. None until it has loaded. Raises OSError.

    `idle_s` is how old a sleeping server must be to count as having none, if the kernel does not tell where it sleeps.
    """
    has_begun_loading = _has_begun_loading(pid, idle_s)
    proc = Path(f"/proc/{pid}")
    directory = os.readlink(proc / "cwd")
    log = ""
    for number in os.listdir(proc / "fd"):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            path = os.readlink(proc / "fd" / number)
            if int(number) <= 2 or not Path(path).is_relative_to(directory) or not (proc / "fd" / number).is_file():
                continue
            flags = int((proc / "fdinfo" / number).read_text().partition("flags:")[2].split()[0], 8)
            if flags & os.O_ACCMODE == os.O_RDONLY and path.endswith((".aof", ".rdb")):
                return None
            # Its `logfile` is open for appending too, but only while it writes a line.
            if path.endswith(".aof") or (flags & os.O_APPEND and has_begun_loading and not path.endswith(".log")):
                log = _LOG_PART.sub("", posixpath.relpath(path, directory))
    return log if log or has_begun_loading else None


def _has_begun_loading(pid: int, idle_s: float) -> bool:
    """Return whether the server is past the moment between starting its threads and opening its files.

    Its main thread shows that by sleeping in the event loop. But it may be busy, and a busy kernel may not tell.
    """
    with contextlib.suppress(FileNotFoundError):
        if re.search("ep_?poll", Path(f"/proc/{pid}/wchan").read_text()):
            return True
    newest_thread = max(process.start_time(int(thread)) for thread in os.listdir(f"/proc/{pid}/task"))
    age_s = process.boottime() - newest_thread / os.sysconf("SC_CLK_TCK")
    return age_s > (idle_s if process.state(pid) == "S" else _BUSY_SETTLES_S)


class SnapshotReads:
    """Tells which of some files were read since they were added. Methods raise OSError."""

    def __init__(self) -> None:
        self._watches = inotify.Watches()
        self._numbers: dict[tuple[int, int, str], int] = {}
        self._fired: set[int] = set()

    def add(self, top: int, name: str) -> None:
        with opened_path(top, name) as file:
            if file is not None:
                number = self._watches.add(Path(f"/proc/self/fd/{file}"), inotify.ACCESS | inotify.ONESHOT)
                self._numbers[self._key(top, name)] = number

    def was_read(self, top: int, name: str) -> bool:
        self._fired |= self._watches.read()
        return self._numbers.get(self._key(top, name)) in self._fired

    @staticmethod
    def _key(top: int, name: str) -> tuple[int, int, str]:
        status = os.fstat(top)
        return status.st_dev, status.st_ino, name

    def close(self) -> None:
        self._watches.close()


def keep_snapshot(top: int, name: str) -> None:
    """Give a snapshot a second name. Redis replaces the file by a rename, so that keeps its content. Raises OSError."""
    release_snapshot(top, name)
    os.link(name, _kept_name(name), src_dir_fd=top, dst_dir_fd=top, follow_symlinks=False)


def restore_snapshot(top: int, name: str) -> None:
    """Put the kept snapshot in the place of whatever has its name now. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        os.rename(_kept_name(name), name, src_dir_fd=top, dst_dir_fd=top)
    # If both names were one file, the rename has done nothing.
    release_snapshot(top, name)


def release_snapshot(top: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_kept_name(name), dir_fd=top)


def _kept_name(name: str) -> str:
    return f".{name}{_KEPT_SUFFIX}"
