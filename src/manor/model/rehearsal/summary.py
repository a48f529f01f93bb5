"""Put a rehearsal's report into words, and find what stops the deployment or needs the user's consent."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Final

from manor.config.display import format_size
from manor.config.errors import name_first, visible
from manor.config.findings import Finding, Severity
from manor.model.origin import RehearsalLine
from manor.model.rehearsal.messages import (
    ComparedDatabase,
    DatabaseResult,
    Failure,
    Health,
    Report,
    ServiceResult,
    TableChange,
    TableLock,
    UnreadDatabase,
    UnsupportedDatabase,
)

# A database gets so many lines about locks, and so many about changes. The release stores them.
LINES_MAX: Final = 30
DATABASES_MAX: Final = 10
_NAMED_TABLES_MAX: Final = 5
_GOOD_RESULTS: Final = {
    Health.HEALTHY: "became healthy",
    Health.STAYED_UP: "stayed up, without a health check",
    Health.COMPLETED: "ran to completion",
}


def describe_report(report: Report, node: str, running_version: str, left_out: Sequence[str]) -> list[RehearsalLine]:
    lines = [RehearsalLine(f"copied {format_size(report.copied_bytes)} on {node}")]
    lines += [RehearsalLine(f"`{name}` was empty in the copy: {why}", True) for name, why in report.uncopied.items()]
    for migration in report.migrations:
        outcome = "passed in" if migration.failure is None else "failed after"
        lines.append(
            RehearsalLine(f"{migration.name} {outcome} {_seconds(migration.duration_s)}", bool(migration.failure))
        )
    if _has_found_no_database(report):
        lines.append(RehearsalLine("no database was found in the copied volumes, so no rows were compared", True))
    # A project may have a SQLite file for each of its customers.
    described = sorted((list(_describe_database(one)) for one in report.databases), key=_has_no_warning)
    lines += itertools.chain.from_iterable(described[:DATABASES_MAX])
    if rest := described[DATABASES_MAX:]:
        lines.append(RehearsalLine(f"and {_count(len(rest), 'more database')}", not _has_no_warning(rest[0])))
    if report.file_volumes:
        lines.append(RehearsalLine(f"not compared: the contents of {_quoted(report.file_volumes)}"))
    lines += _describe_services("the new release", report.new)
    lines += _describe_services(f"{running_version} on the migrated data", report.running)
    if left_out:
        lines.append(RehearsalLine(f"not started: {', '.join(left_out)}"))
    return [RehearsalLine(visible(line.text), line.is_warning) for line in lines]


def judge_report(report: Report, project: str) -> Iterator[Finding]:
    """Yield an error for a failure, and a hazard for each database that has lost data or could not be read."""
    for name, failure in _failures(report):
        yield Finding(Severity.ERROR, _describe_failure(name, failure), project)
    if report.uncopied and _has_found_no_database(report):
        places = _quoted(list(report.uncopied))
        message = f"the rehearsal found no database, and cannot tell whether data in {places} is lost"
        yield Finding(Severity.HAZARD, visible(message), project)
    for database in report.databases:
        if isinstance(database, UnreadDatabase):
            message = f"the rehearsal cannot tell whether {database.name} loses data: {database.cause}"
            yield Finding(Severity.HAZARD, visible(message), project)
        elif isinstance(database, ComparedDatabase) and (lost := list(filter(loses_data, database.changes))):
            tables = _name_tables([change.table for change in lost])
            message = f"in the rehearsal, this release deleted or overwrote data of {database.name} in {tables}"
            yield Finding(Severity.HAZARD, visible(message), project)


def _failures(report: Report) -> list[tuple[str, Failure]]:
    failures = [(migration.name, migration.failure) for migration in report.migrations]
    failures += [(service.name, service.failure) for service in report.new if service.health is Health.FAILED]
    return [(name, failure) for name, failure in failures if failure is not None]


def _has_found_no_database(report: Report) -> bool:
    return not (report.databases or _failures(report))


def loses_data(change: TableChange) -> bool:
    if change.is_uncounted:
        return change.is_gone or bool(change.gone_columns)
    if change.is_gone:
        return change.rows > 0
    return bool(change.deleted or change.rewritten or any(change.gone_columns.values()))


def _describe_failure(name: str, failure: Failure) -> str:
    first = f"nothing was deployed, because {name} failed in the rehearsal: {failure.cause}"
    return "\n    ".join(map(visible, [first, *failure.output]))


def _describe_database(database: DatabaseResult) -> Iterator[RehearsalLine]:
    name = database.name
    match database:
        case UnsupportedDatabase():
            yield RehearsalLine(f"{name}: not compared, because manor cannot read the data of {database.engine}")
        case UnreadDatabase():
            yield RehearsalLine(f"{name}: not compared: {database.cause}", True)
        case ComparedDatabase():
            locks = sorted(database.locks or (), key=lambda lock: -lock.writes_s)
            yield from _limited(name, [RehearsalLine(f"{name}: {_describe_lock(lock)}") for lock in locks])
            if database.locks == []:
                yield RehearsalLine(f"{name}: no table was seen locked against writes")
            changes = sorted(database.changes, key=lambda change: not loses_data(change))
            lines = [RehearsalLine(f"{name}: {_describe_change(change)}", loses_data(change)) for change in changes]
            yield from _limited(name, lines)
            if database.uncounted:
                tables = _name_tables(database.uncounted)
                yield RehearsalLine(f"{name}: the copy lacked the rows of unlogged tables: {tables}", True)
            if not changes:
                tables = _count(database.tables - len(database.uncounted), "table")
                yield RehearsalLine(f"{name}: compared {tables}; no table, column or row is gone or rewritten")


def _has_no_warning(lines: Sequence[RehearsalLine]) -> bool:
    return not any(line.is_warning for line in lines)


def _limited(database: str, lines: Sequence[RehearsalLine]) -> Iterator[RehearsalLine]:
    yield from lines[:LINES_MAX]
    if rest := lines[LINES_MAX:]:
        yield RehearsalLine(f"{database}: and {_count(len(rest), 'more table')}", rest[0].is_warning)


def _describe_lock(lock: TableLock) -> str:
    if lock.reads_s == lock.writes_s:
        return f"`{lock.table}` was locked against reads and writes for {_seconds(lock.writes_s)}"
    reads = f", and against reads for {_seconds(lock.reads_s)}" if lock.reads_s else ""
    return f"`{lock.table}` was locked against writes for {_seconds(lock.writes_s)}{reads}"


def _describe_change(change: TableChange) -> str:
    if change.is_uncounted:
        gone = "is gone" if change.is_gone else f"has lost {_quoted(list(change.gone_columns))}"
        return f"the unlogged table `{change.table}` {gone}"
    if change.is_gone:
        return f"the table `{change.table}` is gone, with {_count(change.rows, 'row')}"
    parts = [
        f"the column `{name}` is gone, with {_count(values, 'value')}" for name, values in change.gone_columns.items()
    ]
    total = _count(change.rows, "row")
    if change.deleted:
        parts.append(f"{change.deleted:,} of {total} deleted")
    if change.rewritten:
        columns = f" in {_quoted(change.rewritten_columns)}" if change.rewritten_columns else ""
        parts.append(f"{change.rewritten:,} of {total} rewritten{columns}")
    if change.filled:
        parts.append(f"NULLs filled in {change.filled:,} of {total}")
    return f"`{change.table}`: {'; '.join(parts)}"


def _describe_services(subject: str, services: Sequence[ServiceResult]) -> Iterator[RehearsalLine]:
    for health, words in _GOOD_RESULTS.items():
        if names := [service.name for service in services if service.health is health]:
            yield RehearsalLine(f"{subject}: {', '.join(sorted(names))} {words}")
    for service in services:
        if service.health is Health.UNKNOWN:
            text = f"no result for {service.name}, which was not healthy on the copy before the migration either"
            cause = f": {service.failure.cause}" if service.failure else ""
            yield RehearsalLine(f"{subject}: {text}{cause}", True)
        elif service.failure is not None:
            yield RehearsalLine(f"{subject}: {service.name} failed: {service.failure.cause}", True)


def _seconds(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds < 1 else f"{seconds:,.1f} s"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _name_tables(names: Sequence[str]) -> str:
    return name_first([f"`{name}`" for name in names], _NAMED_TABLES_MAX)


def _quoted(names: Sequence[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
