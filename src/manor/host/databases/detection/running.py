"""Recognise database servers by what their processes do, whatever they are called and whatever started them."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

from manor.host.databases.capabilities import Engine
from manor.host.databases.engines import SERVERS
from manor.host.kernel import cgroups
from manor.host.kernel.mounts import read_mounts
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks, open_inside
from manor.host.lithos_files.state import Record

_OPEN_FILES: Final = [(engine, re.compile(rf"/({engine.open_file})\Z")) for engine in SERVERS if engine.open_file]
_MEMORY_THREADS: Final = {thread for engine in SERVERS if engine.memory for thread in engine.threads}
_READ_WRITE: Final = 0o600  # the mode of such a descriptor's link in /proc


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A process of a server, and its data directory."""

    engine: Engine
    pid: int
    status: os.stat_result
    path: PurePosixPath  # from the root of its filesystem
    executable: str  # in its container

    def open_log(self) -> str | None:
        """Return the log that it has open in its data directory, or "". None if that is not known yet. Raises OSError.

        Redis is recognised by its name, which may be before it has read its settings and entered that directory.
        """
        if self.engine.memory is None:
            return ""
        log = self.engine.memory.open_log(self.pid)
        return log if os.path.samestat(os.stat(f"/proc/{self.pid}/cwd"), self.status) else None

    def directory_below(self, top: str | Path) -> str | None:
        """Return the data directory's path relative to a directory of the host, or None if it is elsewhere."""
        parts = self.path.parts[1:]
        for skipped in range(len(parts) + 1):
            below = "/".join(parts[skipped:]) or "."
            with contextlib.suppress(OSError):
                if os.path.samestat(_status(open_beneath_no_symlinks(top, below, os.O_PATH)), self.status):
                    return below
        return None


def running_servers(container: Record, layout: cgroups.Layout | None = None) -> list[RunningServer]:
    """Return the server processes of a container, by PID."""
    pids = cgroups.processes(container.cgroup, recursive=True, at=layout) if container.cgroup else []
    return list(servers_among(pids))


def servers_among(pids: Iterable[int]) -> Iterator[RunningServer]:
    for pid in pids:
        with contextlib.suppress(OSError):  # it has exited
            yield from _observe(pid)


def memory_servers_among(pids: Iterable[int]) -> Iterator[RunningServer]:
    """Yield the servers that keep their data in memory. Of other processes, it reads only the names of threads."""
    for pid in pids:
        with contextlib.suppress(OSError):  # it has exited
            if not _thread_names(Path(f"/proc/{pid}")).isdisjoint(_MEMORY_THREADS):
                yield from (server for server in _observe(pid) if server.engine.memory)


def _observe(pid: int) -> Iterator[RunningServer]:
    proc = Path(f"/proc/{pid}")
    threads = _thread_names(proc)
    found = {(engine, held): None for engine, held in _held_directories(proc) if not engine.is_scratch(held)}
    found |= {(engine, "."): None for engine in SERVERS if _shows_signs(proc, engine, threads)}
    for engine, held in found:
        if engine.enters_directory:
            directory = os.readlink(proc / "cwd")
            status = os.stat(proc / "cwd")
        else:
            directory = held
            status = _status(open_inside(proc / "root", held, os.O_PATH))
        path = _path_in_filesystem(pid, PurePosixPath(directory))
        yield RunningServer(engine, pid, status, path, os.readlink(proc / "exe"))


def _held_directories(proc: Path) -> Iterator[tuple[Engine, str]]:
    """Yield the directories in which a process holds a server's file. One that reads or copies the file does not."""
    for number in os.listdir(proc / "fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            path = os.readlink(f"{proc}/fd/{number}")
            for engine, pattern in _OPEN_FILES if path.startswith("/") else ():
                found = pattern.search(path)
                if found is None or not _is_held(proc, number):
                    continue
                directory = path[: found.start()] or "/"
                if not engine.beside or engine.is_data_directory(os.listdir(f"{proc}/root{directory}")):
                    yield engine, directory


def _is_held(proc: Path, number: str) -> bool:
    is_open_for_update = os.lstat(proc / "fd" / number).st_mode & _READ_WRITE == _READ_WRITE
    return is_open_for_update or b"\nlock:" in (proc / "fdinfo" / number).read_bytes()


def _shows_signs(proc: Path, engine: Engine, threads: set[str]) -> bool:
    """Return whether a process is a server that need not have any of its files open."""
    if engine.has_shared_memory:
        return os.path.lexists(proc / "cwd" / engine.control_file) and b" /SYSV" in (proc / "maps").read_bytes()
    if threads.isdisjoint(engine.threads):
        return False
    title = (proc / "cmdline").read_bytes()
    return not any(word.encode() in title for word in engine.without_data)


def _thread_names(proc: Path) -> set[str]:
    names = set()
    for thread in os.listdir(proc / "task"):
        with contextlib.suppress(OSError):  # it has exited
            names.add((proc / "task" / thread / "comm").read_text(errors="replace").strip())
    return names


def _path_in_filesystem(pid: int, path: PurePosixPath) -> PurePosixPath:
    """Return what a path of a process is called from the root of its filesystem, which all containers agree on."""
    above = [mount for mount in reversed(read_mounts(pid)) if path.is_relative_to(mount.target)]
    mount = max(above, key=lambda mount: len(mount.target), default=None)
    return path if mount is None else mount.root / path.relative_to(mount.target)


def _status(descriptor: int) -> os.stat_result:
    try:
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)
