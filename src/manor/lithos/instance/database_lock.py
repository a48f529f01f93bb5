"""Let one container at a time run a database server on a directory, whoever asks for the start.

PostgreSQL's own lock file holds a PID, which means nothing in another container, and Redis has no lock at all.

A container holds a directory once one of its processes has been a server there, or if its command names one. Then:

- another instance of the holder's service waits, and so does a container whose command names the server too;
- any other starts, such as a client or a backup sidecar, but cannot execute the server's program.

Until there is a holder, `start_order.py` keeps its rivals from starting together.

Claims are stored with the container's runtime files. They count while its init has the `life` file open and locked, so
they end with the container and do not depend on the process that started it.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import posixpath
import shlex
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel import process
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.state import Record
from manor.lithos.errors import DatabaseInUse, StartsInTurn
from manor.lithos.instance.database_claims import Claim, Writer, checker_paths, has_program
from manor.lithos.instance.host import Host
from manor.lithos.instance.start_order import Sharer, find_predecessor, is_same_service
from manor.lithos.instance.volume_sharers import (
    CLAIMS_FILE,
    WRITER_FILE,
    claims_mutex,
    contains,
    is_same_directory,
    observe_neighbors,
    write_runtime_file,
)
from manor.model.names import name_instance

_YIELDS_FOR_S: Final = 2.5  # longer than the master takes to try a deferred start again
_COMMAND_RETRY_S: Final = 0.25
_INTERRUPTS: Final = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP})


def lock_databases(
    claims: Sequence[Claim], record: Record, life: int, host: Host, writer: Writer | None = None
) -> list[str]:
    """Take a starting container's directories. Raises DatabaseInUse, StartsInTurn, OSError.

    Returns the programs to cover with the runtime files of the same names. `life` is the descriptor that its init gets.
    A command waits here for its turn, because nobody would start it again.
    """
    files = host.places.files_of(record.id)
    writer = writer or Writer()
    write_runtime_file(files / WRITER_FILE, writer)  # even without claims, to tell it from an older release's
    if not claims:
        return []
    while True:
        try:
            with claims_mutex(host):
                covered = _admit(Sharer(record, writer, claims), host)
                fcntl.flock(life, fcntl.LOCK_EX)
                write_runtime_file(files / CLAIMS_FILE, claims)
                return covered
        except StartsInTurn:
            if record.owner == "master" or _INTERRUPTS & signal.sigpending():
                raise
        time.sleep(_COMMAND_RETRY_S)


def _admit(starting: Sharer, host: Host) -> list[str]:
    """Return the programs that the container must not run. Raises DatabaseInUse, StartsInTurn."""
    record = starting.record
    others = list(observe_neighbors(starting, host))
    covered: list[str] = []
    served = set()
    for holder in others:
        for claim in holder.held:
            volume = _volume_of(claim, starting)
            if volume is None:
                continue
            served.add(claim.server)
            cause = f"{name_instance(holder.record.name)}, which runs {claim.server} on the volume `{volume}`"
            own = [mine for mine in starting.held if mine.server == claim.server]
            is_named = any(is_same_directory(mine.directory, claim.directory) for mine in own)
            has_own_directory = bool(own) and not claim.is_observed  # or else such commands name the wrong one
            if is_named or (_is_twin(starting, holder) and not has_own_directory):
                raise DatabaseInUse(_describe_refusal(record, cause), volume)
            if not own:
                programs = _server_programs(starting, claim)
                _write_covers(host.places.files_of(record.id), programs, cause)
                covered += programs
    _require_turn(starting, others, served, host)
    return list(dict.fromkeys(covered))


def _is_twin(starting: Sharer, holder: Sharer) -> bool:
    """Return whether it is another instance of the holder's service, or a one-off run of the same command."""
    if starting.record.owner == "cmd":
        return (starting.record.image, starting.writer.command) == (holder.record.image, holder.writer.command)
    return is_same_service(starting.record, holder.record)


def _describe_refusal(record: Record, cause: str) -> str:
    if record.owner == "master":
        return f"waits for {cause}"
    return f"a second server would corrupt the data of {cause}; stop that one first, or run a client"


def _server_programs(starting: Sharer, claim: Claim) -> list[str]:
    """Return the files of a container's image that have the server's name, or the path at which its holder runs it."""
    image = Path(starting.record.image)
    named = starting.writer.programs.get(claim.server, ())
    return [*named, *(path for path in claim.programs if has_program(image, path))]


def _write_covers(files: Path, programs: Sequence[str], cause: str) -> None:
    remedy = "stop that one and start again, or mount a `subpath` of the volume for each"
    message = f"lithos: this container cannot run a second server beside {cause}; {remedy}"
    for program in programs:
        checkers = "".join(
            f'[ "${{0##*/}}" = {posixpath.basename(path)} ] && [ -x {path} ] && exec {path} "$@"\n'
            for path in checker_paths(program)
        )
        script = f"#!/bin/sh\n{checkers}echo {shlex.quote(message)} >&2\nexit 1\n"
        write_whole(files / posixpath.basename(program), os.fsencode(script), mode=0o755)


def _require_turn(starting: Sharer, others: Sequence[Sharer], served: set[str], host: Host) -> None:
    """Raise StartsInTurn for an earlier container.

    One that was waited for and has crashed starts after its waiters, or a crash loop would keep its fix from starting.
    """
    predecessor = find_predecessor(starting, others, served, process.boottime())
    if predecessor is not None:
        if predecessor.owner == "master":
            _awaited_mark(predecessor, host).touch()
        name = name_instance(predecessor.name)
        raise StartsInTurn(f"waits for {name} to finish starting, because they write to the same volume")
    with contextlib.suppress(FileNotFoundError):
        mark = _awaited_mark(starting.record, host)
        if 0 <= time.time() - mark.stat().st_mtime < _YIELDS_FOR_S:
            raise StartsInTurn("waits for another instance to start first, because they write to the same volume")
        mark.unlink()


def _awaited_mark(record: Record, host: Host) -> Path:
    return host.places.database_lock / record.name.replace("/", "+")


def _volume_of(claim: Claim, container: Sharer) -> str | None:
    """Return the volume through which a container can write to another's data directory."""
    return next((own.volume for own in container.claims if contains(own.directory, claim.directory)), None)
