"""Observe the containers that write to a shared directory, and keep the result with their runtime files."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, TypeVar

import msgspec

from manor.host.databases.detection.running import RunningServer, running_servers
from manor.host.kernel import cgroups, process
from manor.host.kernel.files import locked_directory, write_whole
from manor.host.lithos_files.state import Record, RecordStore
from manor.lithos.instance.database_claims import Claim, Writer, shared_mounts
from manor.lithos.instance.host import Host
from manor.lithos.instance.start_order import Sharer

T = TypeVar("T")

CLAIMS_FILE: Final = "databases.json"
WRITER_FILE: Final = "writer.json"


def shares_directories(record: Record, host: Host) -> bool:
    return (host.places.files_of(record.id) / CLAIMS_FILE).exists()


def shared_directories(files: Path) -> dict[str, str]:
    """Return the volume of each shared directory that the container with these runtime files can write to."""
    return shared_mounts(_read_claims(files))


def observe_database(record: Record, host: Host) -> str | None:
    """Return the shared volume on which a container runs a server, or has, and claim that for it. Raises OSError."""
    files = host.places.files_of(record.id)
    directories = shared_directories(files)
    observed = _observed_claims(running_servers(record, host.layout), directories)
    with claims_mutex(host) if observed else contextlib.nullcontext():
        claims = _add_claims(files, observed)
    return next((claim.volume for claim in claims if claim.is_certain), None)


def claims_mutex(host: Host) -> contextlib.AbstractContextManager[object]:
    host.places.database_lock.mkdir(mode=0o700, exist_ok=True)
    return locked_directory(host.places.database_lock)


def observe_neighbors(starting: Sharer, host: Host) -> Iterator[Sharer]:
    """Yield the live containers that share a directory with the starting one, with what their processes have shown."""
    directories = shared_mounts(starting.claims)
    records, _ = RecordStore(host.places.records).read_all()
    for record in records:
        files = host.places.files_of(record.id)
        if record.id == starting.record.id or record.boot_id != starting.record.boot_id or record.scratch:
            continue
        is_from_older_release = not (files / WRITER_FILE).exists()  # so its mounts are not known
        mounts = shared_mounts(_read_claims(files))
        if not is_from_older_release and not any(_overlap(own, other) for own in directories for other in mounts):
            continue
        # An init that is killed closes its files before the kernel has ended the other processes.
        if process.is_alive(record.init_pid, record.init_start_time) or _is_locked(files / "life"):
            is_busy = _is_busy(record, host)  # first, so that it cannot become a server and rest in between
            claims = _add_claims(files, _observed_claims(running_servers(record, host.layout), directories))
            yield Sharer(record, _read(files / WRITER_FILE, Writer, Writer()), claims, is_busy)


def _observed_claims(servers: Sequence[RunningServer], directories: Mapping[str, str]) -> list[Claim]:
    """Return a claim for each server whose data is in one of these directories."""
    claims = []
    for server in {(server.engine, server.path): server for server in servers}.values():
        for top, volume in directories.items():
            below = server.directory_below(top)
            if below is not None:
                claims.append(
                    Claim(
                        server=server.engine.name,
                        directory=str(PurePosixPath(top, below)),
                        volume=volume,
                        is_certain=True,
                        programs=_own_program(server),
                        is_observed=True,
                    )
                )
    return claims


def _own_program(server: RunningServer) -> tuple[str, ...]:
    """Return the file to keep others from running. None for a server that holds a file, which may be Java or Erlang."""
    is_loader = posixpath.basename(server.executable).startswith("ld-")
    return () if server.engine.open_file or is_loader else (server.executable,)


def _add_claims(files: Path, observed: Sequence[Claim]) -> list[Claim]:
    """Return a container's claims with the observed ones, which are stored: a server may restart inside it."""
    stored = _read_claims(files)
    claims = list(stored)
    for claim in observed:
        held = (other for other in claims if other.is_certain and other.server == claim.server)
        if not any(is_same_directory(other.directory, claim.directory) for other in held):
            claims.append(claim)
    if claims != stored:
        with contextlib.suppress(FileNotFoundError):  # it has just been removed
            write_runtime_file(files / CLAIMS_FILE, claims)
    return claims


def _overlap(first: str, second: str) -> bool:
    return contains(first, second) or contains(second, first)


def contains(top: str, directory: str) -> bool:
    return PurePosixPath(directory).is_relative_to(top) or is_same_directory(top, directory)


def is_same_directory(first: str, second: str) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samefile(first, second)
    return first == second


def _is_busy(record: Record, host: Host) -> bool:
    for pid in cgroups.processes(record.cgroup, recursive=True, at=host.layout) if record.cgroup else ():
        with contextlib.suppress(ProcessLookupError):
            if process.state(pid) in "RD":
                return True
    return False


def _is_locked(path: Path) -> bool:
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def write_runtime_file(path: Path, value: object) -> None:
    text = json.dumps(msgspec.to_builtins(value))  # msgspec refuses file names that are not UTF-8
    write_whole(path, text.encode(), mode=0o600)


def _read_claims(files: Path) -> list[Claim]:
    return _read(files / CLAIMS_FILE, list[Claim], [])


def _read(path: Path, kind: type[T], missing: T) -> T:
    try:
        return msgspec.convert(json.loads(path.read_bytes()), kind)
    except FileNotFoundError:
        return missing
