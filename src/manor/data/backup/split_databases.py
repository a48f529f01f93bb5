"""Find the parts of a database that are outside the volume of its data directory, such as a log or a tablespace."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from manor.data.backup.databases import VolumeServer
from manor.host.databases.capabilities import Engine
from manor.host.databases.files import list_entries, read_statuses
from manor.host.kernel.files import closing_fd
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks, open_inside


class LinkedLog(NamedTuple):
    """A write-ahead log, where a symlink in the data directory leads to it. No setting names its place."""

    data_directory: str  # relative to the volume
    name: str  # of the link
    part: str  # as `find_outside_parts` names it
    target: os.stat_result


def find_outside_parts(volume: Path, running: Iterable[VolumeServer]) -> list[str]:
    """Return the servers' parts outside the volume, by their paths in the container."""
    parts = ((server, server.engine.files.find_parts(server.pid)) for server in running if server.engine.files)
    return sorted({part for server, paths in parts for part in _outside(volume, f"/proc/{server.pid}/root", paths)})


def find_linked_logs(volume: Path, running: Iterable[VolumeServer]) -> Iterator[LinkedLog]:
    """Yield the logs that the servers reach through a symlink."""
    for _, engine, pid, directory in running:
        for name in engine.files.logs if engine.files and engine.files.has_linked_log else ():
            if (volume / directory / name).is_symlink():
                part = f"{os.readlink(f'/proc/{pid}/cwd')}/{name}"
                with closing_fd(open_inside(f"/proc/{pid}/root", part, os.O_PATH | os.O_DIRECTORY)) as descriptor:
                    yield LinkedLog(directory, name, part, os.fstat(descriptor))


def move_log_inside(log: LinkedLog, volume: Path, volumes: Path) -> bool:
    """Replace a stopped server's link with its log. Return False if that is not below the directory `volumes`."""
    found = (path for path, _, _, descriptor in os.fwalk(volumes) if os.path.samestat(os.fstat(descriptor), log.target))
    source = next(found, None)
    if source is None:
        return False
    with closing_fd(open_beneath_no_symlinks(volume, log.data_directory, os.O_PATH)) as data_directory:
        os.unlink(log.name, dir_fd=data_directory)
        os.rename(source, log.name, dst_dir_fd=data_directory)
    return True


def _outside(volume: Path, root: str, paths: Iterable[str]) -> Iterator[str]:
    """Follow each path in the container, and look for its directory among those of the volume."""
    own = {(status.st_dev, status.st_ino) for status in (os.fstat(one) for _, _, _, one in os.fwalk(volume))}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            try:
                descriptor = open_inside(root, path, os.O_PATH | os.O_DIRECTORY)
            except NotADirectoryError:
                descriptor = open_inside(root, path := os.path.dirname(path), os.O_PATH)
            with closing_fd(descriptor):
                if ((status := os.fstat(descriptor)).st_dev, status.st_ino) not in own:
                    yield path


def is_whole(volume: Path, directory: str, server: Engine) -> bool:
    """Return whether a server could run on a data directory alone: it has a log, and no link leads elsewhere."""
    if server.files is None:
        return False
    logs = (f"{directory}/{name}" for name in server.files.logs)
    has_log = any(read_statuses(volume, [log]) or list_entries(volume, log, 1) for log in logs)
    links = (volume / directory).glob(server.files.links) if server.files.links else ()
    return has_log and all(link.is_dir() and not link.is_symlink() for link in links)
