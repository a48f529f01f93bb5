"""The order of a rehearsal, its status while it runs, and its report. None of these is stored."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class Process(Struct, frozen=True, kw_only=True):
    """A service or a migration, as an image of the project's sandbox."""

    name: str
    image: str
    config: str
    variables: dict[str, str] = {}
    # These services of the same release start before it.
    after: tuple[str, ...] = ()

    def runs_like(self, other: Process) -> bool:
        return (self.image, self.config, self.variables) == (other.image, other.config, other.variables)


class Order(Struct, frozen=True, kw_only=True):
    """What to run on the copy. The node checks each process against the project's sandbox."""

    running: list[Process]
    migrations: list[Process]
    new: list[Process]
    # These services run a database server, each on this volume.
    databases: dict[str, str]
    # These are the host names of each service, also of those that are not started.
    host_names: dict[str, list[str]]
    # A service has this long to become healthy. One without a health check has to stay up for `min_age_s`.
    up_timeout_s: float
    min_age_s: float


class Failure(Struct, frozen=True):
    cause: str
    # These are the last lines of the container's output.
    output: tuple[str, ...] = ()


class MigrationResult(Struct, frozen=True):
    name: str
    duration_s: float
    failure: Failure | None = None


class Health(StrEnum):
    HEALTHY = "healthy"
    # It has no health check that could tell more.
    STAYED_UP = "stayed up"
    # It has exited with 0, and its restart policy makes that final.
    COMPLETED = "completed"
    FAILED = "failed"
    # It has failed, and so had the running release's service before the migration.
    UNKNOWN = "unknown"


class ServiceResult(Struct, frozen=True):
    name: str
    health: Health
    failure: Failure | None = None


class TableChange(Struct, frozen=True, kw_only=True):
    """What has become of the rows that a table had. New rows and columns do not count."""

    table: str
    rows: int
    # The table is unlogged, so the copy lacked its rows.
    is_uncounted: bool = False
    is_gone: bool = False
    # These columns are gone, each with the number of its values that were not NULL.
    gone_columns: dict[str, int] = {}
    deleted: int = 0
    # In this many rows, a value of `rewritten_columns` was replaced. Without a primary key, the columns are not known.
    rewritten: int = 0
    rewritten_columns: tuple[str, ...] = ()
    # In this many other rows, only NULLs were replaced.
    filled: int = 0


class TableLock(Struct, frozen=True):
    """For how long a table was locked against writes, and for how much of that time against reads too."""

    table: str
    writes_s: float
    reads_s: float


class ComparedDatabase(Struct, frozen=True, kw_only=True, tag=True):
    name: str
    tables: int
    # These tables are unlogged, so only their columns were compared.
    uncounted: tuple[str, ...] = ()
    changes: list[TableChange] = []
    # This is None if the engine's locks were not watched.
    locks: list[TableLock] | None = None


class UnreadDatabase(Struct, frozen=True, tag=True):
    """A database that should have been compared, and why it was not."""

    name: str
    cause: str


class UnsupportedDatabase(Struct, frozen=True, tag=True):
    name: str
    engine: str


DatabaseResult = ComparedDatabase | UnreadDatabase | UnsupportedDatabase


class Report(Struct, frozen=True, kw_only=True):
    """What a node has seen. A rehearsal ends at its first failure, so the later parts are then empty."""

    copied_bytes: int
    # These volumes and host directories were empty in the copy, each for this reason.
    uncopied: dict[str, str] = {}
    # These volumes belong to no database server. Only their SQLite files are compared.
    file_volumes: tuple[str, ...] = ()
    migrations: list[MigrationResult] = []
    new: list[ServiceResult] = []
    databases: list[DatabaseResult] = []
    running: list[ServiceResult] = []


class Status(Struct, frozen=True, kw_only=True):
    """A node's response to a poll. It has a report or an error only once the rehearsal has ended."""

    step: str = ""
    report: Report | None = None
    # This says why the release could not be tried.
    error: str = ""
