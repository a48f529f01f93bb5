"""Let one container at a time run a database server on a directory, whoever asks for the start.

PostgreSQL's own lock file holds a PID, which means nothing in another container, and Redis has no lock at all.

A container holds a directory if its command starts a server on it, or if one of its processes is such a server. Then:

- a container whose command starts the server too waits, and so does another instance of the holder's service;
- any other starts, such as a client or a backup sidecar, but cannot execute the server's program.

Claims are stored with the container's runtime files. They count while its init has the `life` file open and locked, so
they end with the container and do not depend on the process that started it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from manor.kernel import cgroups, process
from manor.kernel.files import locked_directory, write_whole
from manor.lithos.databases.servers import SERVERS
from manor.lithos.errors import DatabaseInUse
from manor.lithos.formats.state import Record, RecordStore
from manor.lithos.instance.database_claims import Claim
from manor.lithos.instance.host import Host

CLAIMS_FILE: Final = "databases.json"
_INSTANCE_SUFFIX: Final = re.compile(r"(-[ab](-[0-9]+)?)?\.[0-9]+$")  # verwalter's entries alternate between -a and -b


@dataclass(frozen=True, slots=True)
class _Container:
    record: Record
    claims: Sequence[Claim]


def lock_databases(claims: Sequence[Claim], record: Record, life: int, host: Host) -> list[str]:
    """Take a starting container's directories. Raises DatabaseInUse, OSError.

    Returns the programs to cover with the runtime files of the same names. `life` is the descriptor that its init gets.
    """
    if not claims:
        return []
    files = host.places.files_of(record.id)
    mutex = host.places.database_lock
    mutex.mkdir(mode=0o700, exist_ok=True)
    covered: list[str] = []
    with locked_directory(mutex):
        others = list(_live_containers(record, host))
        for claim in claims:
            holder = _find_holder(claim, record, others, host)
            if holder is None:
                continue
            cause = f"{holder.name}, which runs {claim.server} on the volume `{claim.volume}`"
            if claim.is_certain or _is_same_service(record, holder):
                raise DatabaseInUse(_describe_refusal(record, cause), claim.volume)
            _write_covers(files, claim.programs, cause)
            covered += claim.programs
        fcntl.flock(life, fcntl.LOCK_EX)
        text = json.dumps(msgspec.to_builtins(claims))  # msgspec refuses file names that are not UTF-8
        write_whole(files / CLAIMS_FILE, text.encode(), mode=0o600)
    return list(dict.fromkeys(covered))


def _describe_refusal(record: Record, cause: str) -> str:
    if record.owner == "master":
        return f"waits for {cause}"
    return f"a second server would corrupt the data of {cause}; stop that one first, or run a client"


def _write_covers(files: Path, programs: Sequence[str], cause: str) -> None:
    message = f"lithos: this container cannot run a second server beside {cause}; stop that one, and start again"
    script = f"#!/bin/sh\necho {shlex.quote(message)} >&2\nexit 1\n"
    for program in programs:
        write_whole(files / posixpath.basename(program), os.fsencode(script), mode=0o755)


def _find_holder(claim: Claim, starting: Record, others: Sequence[_Container], host: Host) -> Record | None:
    """Return the container that runs a server on the directory, or else one of the same service that is about to."""
    sibling = None
    for other in others:
        theirs = [their for their in other.claims if _is_same_database(their, claim)]
        if any(their.is_certain for their in theirs) or _runs_server(other.record, claim, host):
            return other.record
        if theirs and _is_same_service(starting, other.record):
            sibling = other.record
    return sibling


def _is_same_database(first: Claim, second: Claim) -> bool:
    if first.server != second.server:
        return False
    with contextlib.suppress(OSError):
        return os.path.samefile(first.directory, second.directory)
    return first.directory == second.directory


def _is_same_service(first: Record, second: Record) -> bool:
    are_daemons = first.owner == second.owner == "master"
    return are_daemons and _INSTANCE_SUFFIX.sub("", first.name) == _INSTANCE_SUFFIX.sub("", second.name)


def _runs_server(record: Record, claim: Claim, host: Host) -> bool:
    """Return whether a process of the container is the server. Servers make their data directory the working one."""
    programs = next(server.programs for server in SERVERS if server.name == claim.server)
    for pid in cgroups.processes(record.cgroup, recursive=True, at=host.layout) if record.cgroup else ():
        with contextlib.suppress(OSError):  # it has exited, or the directory does not exist yet
            program = Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
            if program in programs and os.path.samefile(f"/proc/{pid}/cwd", claim.directory):
                return True
    return False


def _live_containers(starting: Record, host: Host) -> Iterator[_Container]:
    records, _ = RecordStore(host.places.records).read_all()
    for record in records:
        files = host.places.files_of(record.id)
        if record.id == starting.id or record.boot_id != starting.boot_id:
            continue
        # An init that is killed closes its files before the kernel has ended the other processes.
        if process.is_alive(record.init_pid, record.init_start_time) or _is_locked(files / "life"):
            yield _Container(record, _read_claims(files))


def _is_locked(path: Path) -> bool:
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def _read_claims(files: Path) -> list[Claim]:
    try:
        return msgspec.convert(json.loads((files / CLAIMS_FILE).read_bytes()), list[Claim])
    except FileNotFoundError:  # it has none, or an older release started it
        return []
