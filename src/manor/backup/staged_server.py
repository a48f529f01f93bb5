"""Start a database on its staged copy, isolated, to replay its WAL and set its logins while the site still runs."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from manor.backup import databases, inside, isolated, logins
from manor.backup.config import TRANSFER_WITHIN_S
from manor.backup.continuous.wal_files import read_control
from manor.backup.databases import MYSQL, POSTGRES, Server
from manor.backup.model import BackupFailed, BackupSnapshot, Recovery, Restored, StagedNotes, Target
from manor.config.errors import ManorError
from manor.kernel.process import is_alive
from manor.lithos.databases.running import running_servers
from manor.lithos.formats.state import Record
from manor.lithos.validation.results import Instance
from manor.shell import shell_command, shell_script


@dataclass(frozen=True, slots=True, kw_only=True)
class _Database:
    target: Target
    volume: Path  # the staged copy, in a directory of scratch volumes
    directory: str
    server: Server


def prepare_database(target: Target, snapshot: BackupSnapshot, restored: Restored, *, sets_logins: bool) -> StagedNotes:
    """Replay a restored base, and set the logins if `sets_logins`. Return what the user must be told.

    Without a deployed service, the WAL is replayed at its first start. Raises BackupFailed if a replay fails, OSError.
    """
    if restored.recovery is None and not sets_logins:
        return StagedNotes()
    service = isolated.database_service(target)
    servers = {
        path: server for path, server in databases.find_servers(restored.data).items() if logins.has_logins(server)
    }
    if service is None or not servers:
        return StagedNotes()
    if len(servers) > 1:
        return StagedNotes(login_failure="the volume has several databases")
    [(directory, server)] = servers.items()
    volumes = restored.data.with_name("started")
    volumes.mkdir()
    database = _Database(target=target, volume=volumes / target.name, directory=directory, server=server)
    restored.data.rename(database.volume)
    try:
        return _start(database, service, restored.recovery, snapshot.login if sets_logins else None)
    finally:
        database.volume.rename(restored.data)


def _start(database: _Database, service: Instance, recovery: Recovery | None, former_user: str | None) -> StagedNotes:
    notes = StagedNotes()
    first_checkpoint = 0 if recovery is None else read_control(database.volume, database.directory).checkpoint

    def use(container: Record) -> None:
        nonlocal notes
        if recovery is not None:
            _await_recovery(database, container, recovery, first_checkpoint)
        if former_user is not None:
            try:
                _await_connections(database, container)
                notes = StagedNotes(logins=logins.set_logins(database.target, container, database.server, former_user))
            except ManorError as error:
                notes = StagedNotes(login_failure=str(error))

    # Its health check may need the very password, or another service.
    config = replace(service.container, readiness=None, health=None)
    if database.server is MYSQL:
        variables = logins.mysql_variables(database.target, service, database.directory)
        config = replace(config, environ={**config.environ, **variables})
    log = database.volume.parent.with_name("server.log")
    with contextlib.ExitStack() as stack:
        if former_user is not None:
            stack.enter_context(logins.without_authentication(database.volume, database.directory, database.server))
        unchecked = replace(service, container=config)
        failure = isolated.try_service(database.target, unchecked, database.volume.parent, log, use)
    if failure is None:
        return notes
    failure = f"{service.name.process} does not run on it: {failure}{isolated.quote_last_line(log)}"
    if recovery is not None:
        raise BackupFailed("method", f"cannot replay the WAL, because {failure}; deploy the release of that moment")
    return StagedNotes(login_failure=failure)


def _await_recovery(database: _Database, container: Record, recovery: Recovery, first_checkpoint: int) -> None:
    """Wait for the checkpoint that ends a recovery, and check its place: PostgreSQL takes damage for the WAL's end."""
    started_at = time.monotonic()
    while True:
        control = read_control(database.volume, database.directory)
        if control.is_in_production and control.checkpoint != first_checkpoint:
            break
        _pause(database, container, started_at, TRANSFER_WITHIN_S)
    if control.redo < recovery.position:
        missing = recovery.position - control.redo
        remedy = "choose an earlier moment with --at, or a scheduled backup with --snapshot"
        raise BackupFailed("method", f"PostgreSQL has ended the replay {missing:,} bytes of WAL too early; {remedy}")


def _await_connections(database: _Database, container: Record) -> None:
    ping = shell_command(shell_script("postgres_ping" if database.server is POSTGRES else "mysql_ping"))
    started_at = time.monotonic()
    while True:
        has_started = _runs_on_it(database, container) and not databases.is_starting(container)
        if has_started and inside.run(database.target, container, ping, within_s=60).status != 1:
            return
        _pause(database, container, started_at, isolated.HEALTHY_WITHIN_S)


def _runs_on_it(database: _Database, container: Record) -> bool:
    directories = (server.directory_below(database.volume) for server in running_servers(container))
    return database.directory in directories


def _pause(database: _Database, container: Record, started_at: float, within_s: float) -> None:
    """Sleep between two looks. Raises isolated.Exited, or BackupFailed at the deadline."""
    if not is_alive(container.init_pid, container.init_start_time):
        raise isolated.Exited
    waited_s = time.monotonic() - started_at
    if waited_s > within_s or (waited_s > isolated.HEALTHY_WITHIN_S and not _runs_on_it(database, container)):
        raise BackupFailed("method", f"no server takes connections on {database.directory!a} after {waited_s:.0f} s")
    time.sleep(isolated.POLL_S)
