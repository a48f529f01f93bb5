"""Choose how a volume is copied."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from manor.data.backup import dumps
from manor.data.backup.databases import VolumeServer, find_memory_server, servers_on
from manor.data.backup.dump_coverage import has_more_than_a_database, has_tables
from manor.data.backup.inside import containers_using
from manor.data.backup.model import BackupFailed, Capture, Target
from manor.data.backup.paused_copy import CannotCopy, copy_replaced_file, copy_server, copy_sqlite, copy_volume
from manor.data.backup.split_databases import find_outside_parts, is_whole
from manor.host.databases.capabilities import Engine
from manor.host.databases.dump_check import DumpCheck
from manor.host.databases.engines import SERVERS, STORES
from manor.host.databases.survey import find_servers, survey
from manor.model.backup_status import UNSAFE


def is_excluded(target: Target) -> bool:
    return target.key in target.schedule.excluded_volumes


def captures(target: Target, work: Path) -> Iterator[Capture]:
    """Yield what one backup stores: a spare, if there is one, and then the capture that a restore uses.

    A declared `command` adds a dump to the files. It cannot replace them: even `pg_dumpall` leaves out `pg_hba.conf`.
    If that dump turns out to be of the wrong database, the files follow it, so that a restore uses them.
    """
    check = DumpCheck()
    declared = dumps.by_declared_command(target, check)
    if declared is None:
        yield capture_files(target, work)
    elif has_more_than_a_database(target):
        yield replace(declared, spare=True)
        yield capture_files(target, work)
    else:
        had_tables = has_tables(target, target.path)
        spares = _spare_files(target, work)
        check.needs_tables = had_tables and not spares
        yield from spares
        yield declared
        if had_tables and check.lacks_tables:
            yield replace(spares[0], spare=False)


def _spare_files(target: Target, work: Path) -> list[Capture]:
    """Return a copy of the files, unless none can be made: a `command` is the remedy for just that."""
    try:
        files = capture_files(target, work)
    except BackupFailed:
        return []
    return [replace(files, spare=True)] if files.stream is None else []


def capture_files(target: Target, work: Path, *, is_saved: bool = False) -> Capture:
    """Return the capture that suits the volume's content. Consistent copies of single files go to `work / "copies"`.

    `is_saved`: the caller has had a server in memory save its changes. Another save would make the volume look changed.
    """
    in_memory = find_memory_server(target)
    has_log = in_memory is not None and in_memory.has_log
    if in_memory is not None and not is_saved:
        in_memory.save(target)
    found = find_servers(target.path)
    running = servers_on(target.path, containers_using(target)) if found else []
    served = {server.directory for server in running if server.engine.files}
    # Leave out what no server runs on and none could: a part of a database, or a file that only has such a name.
    servers = {path: engine for path, engine in found.items() if path in served or is_whole(target.path, path, engine)}
    if not servers:
        if has_log:
            return copy_volume(target, work)
        if find_other_engine(target.path) is not None:
            return _paused_or_unsafe(target, work)
        files = copy_sqlite(target, work) or Capture("live" if in_memory is None else "bgsave")
        return files if in_memory is None else _with_saved_file(target, work, in_memory, files)
    if parts := find_outside_parts(target.path, running):
        remedy = "volumes are copied one at a time, so keep the whole database in one"
        reason = BackupFailed("method", f"the database keeps {parts[0]} outside this volume; {remedy}")
        return dumps.by_own_program(target, servers, reason)
    try:
        return copy_server(target, work)
    except CannotCopy as error:
        return dumps.by_own_program(target, servers, error)


def _with_saved_file(target: Target, work: Path, server: VolumeServer, files: Capture) -> Capture:
    """Copy what a server has saved, if there is space: its next save has writes from after the backup's time."""
    assert server.engine.memory is not None
    name, *_ = server.source(target).names or [server.engine.memory.default_snapshot]
    path = os.path.normpath(f"{server.directory}/{os.path.basename(name)}")
    if not copy_replaced_file(target, work, path):
        return files
    return replace(files, excludes=[*files.excludes, path])


def find_other_engine(volume: Path) -> Engine | None:
    """Return an engine that has a directory of its own in the volume, and whose files manor does not know."""
    others = [engine for engine in (*SERVERS, *STORES) if engine.owns_directory and engine.files is None]
    return next((database.engine for database in survey(volume, others)), None)


def _paused_or_unsafe(target: Target, work: Path) -> Capture:
    """Copy a database that manor cannot dump. A doubtful copy is better than none, and is reported as a problem."""
    try:
        return copy_server(target, work)
    except CannotCopy:
        files = copy_sqlite(target, work) or Capture("live")
        return replace(files, method=UNSAFE, has_plain_files=False) if containers_using(target) else files


def describe_unsafe(target: Target) -> str:
    engine = find_other_engine(target.path)
    return (
        f"the files of {'a database' if engine is None else engine.name} were copied while in use, so this backup may"
        " not restore; a paused copy needs free space and few changes, or else a dump `command` in `x-manor.backup`"
    )
