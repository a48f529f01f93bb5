"""Write a consistent copy of a volume to a file on this computer."""

from __future__ import annotations

import contextlib
import math
import os
import shlex
import socket
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.lookup import fetch_inventory, find_volume, live_node, require_report
from manor.data.volume_operations.node_streams import Watch, write_locally
from manor.data.volume_operations.verify import warn_unless_ready, working_services
from manor.deploy.client import changes
from manor.deploy.client.wait import WaitFailed
from manor.deploy.deployment.execute.verifier import verify_services
from manor.host.databases.dump_check import DumpCheck
from manor.host.volumes.capture import CaptureFailed, capture, dump_arguments
from manor.model.cluster_actions import NoteVolumeSave
from manor.model.views.volumes import Inventory, VolumeInfo
from manor.model.volumes.node_copies import copy_on

BACKUPS_DIR: Final = "/var/lib/verwalter/backups"


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveRequest:
    name: str
    file: Path | None = None
    archive: bool = False  # even if it has a backup command
    last_backup: bool = False
    # This names the node whose copy to save, which may be a stale one.
    node: str | None = None


@dataclass(frozen=True, slots=True)
class _Source:
    node: str
    command: list[str]  # prints the copy; without one, the volume is archived
    file_name: str


def save_volume(access: VolumeAccess, request: SaveRequest) -> Path:
    """Save a volume, and return the new file. Raises ManorError."""
    inventory = fetch_inventory(access)
    volume = find_volume(inventory, request.name)
    if request.node is not None:
        volume = inventory.volumes.get(copy_on(volume.name, request.node), volume)
        if request.node in volume.copies:
            return _save_stale_copy(access, volume.name, request.node, request.file)
        if request.node != volume.node:
            require_report(inventory, request.node)
            raise ManorError(f"{request.node} has no copy of {volume.name}; `manor volumes` lists the copies")
    if request.last_backup:
        source = _last_backup(inventory, volume)
    else:
        source = _live_source(access, inventory, volume, archive=request.archive)
    path = request.file or Path(f"{volume.name}/{source.file_name}".replace("/", "-"))
    stopped = []
    check = DumpCheck()
    try:
        with _new_file(path) as output:
            if request.last_backup:
                _download(access, source, output, check)
            elif source.command:
                _download(access, source, output, check, access.watch(volume.name, source.node))
            else:
                stopped = working_services(access, volume)
                write_archive(access, volume.name, source.node, output)
    except CaptureFailed as error:
        raise ManorError(f"nothing was saved from {source.node}: {error}") from error
    except WaitFailed as error:
        warn_unless_ready(access, stopped)
        raise ManorError(f"nothing was saved: {error}") from error
    changes.made(str(path), f"{path} is saved")
    if check.lacks_tables:
        remedy = "check which database the backup command dumps, or save the files with --archive"
        raise ManorError(f"{path} has no tables, so it is no copy of {volume.name}; {remedy}")
    if not request.last_backup:
        place = f"{socket.gethostname()}:{path.name}"
        # The file is saved, whether or not the leader can record that.
        with contextlib.suppress(ManorError):
            access.apply(NoteVolumeSave(volume=volume.name, place=place, size=str(path.stat().st_size)))
    verify_services(access.agent, stopped, access.say, done=f"{path} is saved", must_serve=False)
    return path


def _save_stale_copy(access: VolumeAccess, key: str, node: str, file: Path | None) -> Path:
    """Archive a copy that no service uses. It is no backup of the volume, so the cluster does not record it."""
    path = file or Path(f"{key}/{node}/{_timestamp()}.tar.gz".replace("/", "-"))
    chunks = capture(access.command(node, "archive-stale", key), silence_max_s=math.inf)
    try:
        with contextlib.closing(chunks), _new_file(path) as output:
            write_locally(chunks, output)
    except CaptureFailed as error:
        raise ManorError(f"nothing was saved from {node}: {error}") from error
    changes.made(str(path), f"{path} is saved")
    return path


def _timestamp() -> str:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())


def _last_backup(inventory: Inventory, volume: VolumeInfo) -> _Source:
    for backup in volume.backups:
        for host in backup.hosts:
            if host in inventory.live_nodes:
                return _Source(host, ["cat", f"{BACKUPS_DIR}/{volume.name}/{backup.file}"], backup.file)
    off_site = ", and only `manor backup restore` reads those in the repository" if volume.off_site else ""
    remedy = "leave out --last-backup to save its present content"
    raise ManorError(f"no live node has a backup of {volume.name}{off_site}; {remedy}")


def _live_source(access: VolumeAccess, inventory: Inventory, volume: VolumeInfo, *, archive: bool) -> _Source:
    sandbox, _, name = volume.name.partition("/")
    now = _timestamp()
    for role in access.schedule().roles.values():
        job = role.backup_commands.get(name)
        if job and role.sandbox == sandbox and not archive:
            command = ["lithos_cmd", *dump_arguments(f"{sandbox}/{job.instance}", job.command)]
            return _Source(job.node, command, f"{now}.dump")
    return _Source(live_node(inventory, volume), [], f"{now}.tar.gz")


def _download(
    access: VolumeAccess, source: _Source, output: IO[bytes], check: DumpCheck, watch: Watch | None = None
) -> None:
    command = access.remote(source.node).command(shlex.join(source.command))
    with contextlib.closing(capture(command, watch=watch, check=check)) as chunks:
        write_locally(chunks, output)


def write_archive(access: VolumeAccess, key: str, node: str, output: IO[bytes]) -> None:
    """Archive the stopped volume. If the node can store it, the services start again before the download."""
    is_spooled = access.on_node(node, "can-spool", key) == "yes"
    if not is_spooled:
        access.say(f"{node} cannot store the archive, so the services of {key} stay stopped during the download")
    command = access.command(node, "archive-spooled" if is_spooled else "archive", key)
    chunks = capture(command, watch=access.watch(key, node), silence_max_s=math.inf)  # spooling is silent
    with contextlib.closing(chunks), access.releasing_locks_if_killed(node):
        with access.stopped([key], "`manor volumes save`"):
            write_locally([next(chunks, b"")] if is_spooled else chunks, output)
        access.release_lock(key)
        write_locally(chunks, output)


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[IO[bytes]]:
    """Yield a private file that gets its name only when it is complete."""
    if path.exists():
        raise ManorError(f"{path} exists already; name another file")
    try:
        descriptor, partial = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    except OSError as error:
        raise ManorError(f"cannot write to the directory {path.parent}: {error.strerror}; name another file") from error
    try:
        with open(descriptor, "wb") as file:
            yield file
            os.fsync(file.fileno())
        os.rename(partial, path)
    finally:
        Path(partial).unlink(missing_ok=True)
