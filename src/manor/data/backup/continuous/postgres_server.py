"""Find the PostgreSQL that runs on a volume, and say why it cannot be streamed."""

from __future__ import annotations

from dataclasses import dataclass

from manor.data.backup import dumps
from manor.data.backup.continuous import wal_files
from manor.data.backup.databases import servers_on
from manor.data.backup.inside import containers_using
from manor.data.backup.model import Target
from manor.data.backup.split_databases import find_outside_parts
from manor.host.databases.detection.running import running_servers
from manor.host.databases.postgres import is_single_user
from manor.host.lithos_files.state import Record
from manor.host.shell.statuses import NO_SHELL, UNAVAILABLE


class CannotStream(Exception):
    """The message has the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class PostgresServer:
    container: Record
    directory: str  # relative to the volume
    control: wal_files.Control


def find_server(target: Target) -> PostgresServer | None:
    """Return the server that takes writes on a volume, if there is one. Raises CannotStream for a standby, OSError."""
    for container in containers_using(target):
        if container.scratch:
            continue
        for process in running_servers(container):
            directory = process.directory_below(target.path) if process.engine.stream else None
            if directory is None or is_single_user(process.pid):
                continue
            if (control := wal_files.read_control(target.path, directory)).is_in_production:
                return PostgresServer(container, directory, control)
            if wal_files.is_standby(target.path, directory):
                raise CannotStream("it is a standby; to leave it out, give its volume `x-manor: { backup: false }`")
    return None


def inspect(target: Target, server: PostgresServer) -> tuple[int, int]:
    """Return the bytes of a segment and of a page, if a base and its WAL would restore the whole volume.

    Raises CannotStream, OSError.
    """
    if not server.control.is_supported:
        raise CannotStream("PostgreSQL is older than version 11; upgrade it")
    if not server.control.has_full_page_writes:
        raise CannotStream("`full_page_writes` is off; turn it on")
    if parts := find_outside_parts(target.path, servers_on(target.path, [server.container])):
        raise CannotStream(f"the database keeps {parts[0]} outside this volume; move it inside")
    if (other := dumps.file_beside(target.path, server.directory)) is not None:
        remedy = "give the database a volume of its own, and use no tablespace"
        raise CannotStream(f"the volume also has {other!r}; {remedy}")
    if wal_files.written_timeline(target.path, server.directory) > server.control.timeline:
        raise CannotStream("PostgreSQL has had no checkpoint since its promotion; wait, or run `CHECKPOINT`")
    if (sizes := wal_files.read_sizes(target.path, server.directory, server.control)) is None:
        raise CannotStream("manor cannot read the WAL of this version of PostgreSQL; upgrade manor")
    return sizes


def describe_refusal(status: int, errors: str) -> str:
    if status in (UNAVAILABLE, NO_SHELL):
        return "the image lacks `pg_receivewal` or a shell; add them, as the official images do"
    remedy = (
        "it needs the line `local replication all md5` in pg_hba.conf, which Supabase's and Bitnami's images lack,"
        " `wal_level` above minimal, and a free WAL sender; see `Continuous backups` in the reference"
    )
    return f"PostgreSQL refuses `pg_receivewal` ({errors}); {remedy}"
