import pytest

from manor.config.findings import Severity
from manor.model.rehearsal.messages import (
    ComparedDatabase,
    Failure,
    Health,
    MigrationResult,
    Report,
    ServiceResult,
    TableChange,
    TableLock,
    UnreadDatabase,
    UnsupportedDatabase,
)
from manor.model.rehearsal.summary import DATABASES_MAX, LINES_MAX, describe_report, judge_report

FAILURE = Failure("exited with code 1", ("no such column",))


def changed(**fields):
    change = TableChange(**{"table": "orders", "rows": 3000} | fields)
    return {"databases": [ComparedDatabase(name="db", tables=2, changes=[change])]}


def locked(*locks):
    return {"databases": [ComparedDatabase(name="db", tables=2, locks=list(locks))]}


@pytest.mark.parametrize(
    ("fields", "line", "severity"),
    [
        ({"uncopied": {"files": "it is on b"}} | locked(), "! `files` was empty in the copy: it is on b", None),
        ({"uncopied": {"files": "it is on b"}}, "! `files` was empty in the copy: it is on b", Severity.HAZARD),
        ({"file_volumes": ("uploads",)}, "not compared: the contents of `uploads`", None),
        ({}, "! no database was found in the copied volumes, so no rows were compared", None),
        ({"migrations": [MigrationResult("migrate", 12.34)]}, "migrate passed in 12.3 s", None),
        ({"migrations": [MigrationResult("migrate", 0.5, FAILURE)]}, "! migrate failed after 0.50 s", Severity.ERROR),
        (changed(is_gone=True), "! db: the table `orders` is gone, with 3,000 rows", Severity.HAZARD),
        (changed(is_gone=True, rows=0), "db: the table `orders` is gone, with 0 rows", None),
        (changed(gone_columns={"a": 1}), "! db: `orders`: the column `a` is gone, with 1 value", Severity.HAZARD),
        (changed(gone_columns={"a": 0}), "db: `orders`: the column `a` is gone, with 0 values", None),
        (
            changed(is_gone=True, rows=0, is_uncounted=True),
            "! db: the unlogged table `orders` is gone",
            Severity.HAZARD,
        ),
        (
            changed(gone_columns={"a": 0}, rows=0, is_uncounted=True),
            "! db: the unlogged table `orders` has lost `a`",
            Severity.HAZARD,
        ),
        (
            {"databases": [ComparedDatabase(name="db", tables=2, uncounted=("carts",))]},
            "! db: the copy lacked the rows of unlogged tables: `carts`",
            None,
        ),
        (changed(deleted=2), "! db: `orders`: 2 of 3,000 rows deleted", Severity.HAZARD),
        (
            changed(rewritten=2, rewritten_columns=("a", "b")),
            "! db: `orders`: 2 of 3,000 rows rewritten in `a`, `b`",
            Severity.HAZARD,
        ),
        (changed(filled=2), "db: `orders`: NULLs filled in 2 of 3,000 rows", None),
        (locked(), "db: no table was seen locked against writes", None),
        (locked(), "db: compared 2 tables; no table, column or row is gone or rewritten", None),
        (locked(TableLock("t", 2, 0)), "db: `t` was locked against writes for 2.0 s", None),
        (
            locked(TableLock("t", 2, 1)),
            "db: `t` was locked against writes for 2.0 s, and against reads for 1.0 s",
            None,
        ),
        (locked(TableLock("t", 2, 2)), "db: `t` was locked against reads and writes for 2.0 s", None),
        ({"databases": [UnreadDatabase("db", "no login")]}, "! db: not compared: no login", Severity.HAZARD),
        (
            {"databases": [UnsupportedDatabase("db", "MongoDB")]},
            "db: not compared, because manor cannot read the data of MongoDB",
            None,
        ),
        ({"new": [ServiceResult("seed", Health.COMPLETED)]}, "the new release: seed ran to completion", None),
        ({"new": [ServiceResult("web", Health.HEALTHY)]}, "the new release: web became healthy", None),
        (
            {"new": [ServiceResult("web", Health.STAYED_UP)]},
            "the new release: web stayed up, without a health check",
            None,
        ),
        (
            {"new": [ServiceResult("web", Health.FAILED, FAILURE)]},
            "! the new release: web failed: exited with code 1",
            Severity.ERROR,
        ),
        (
            {"new": [ServiceResult("web", Health.UNKNOWN, FAILURE)]},
            "! the new release: no result for web, which was not healthy on the copy before the migration either:"
            " exited with code 1",
            None,
        ),
        (
            {"running": [ServiceResult("web", Health.FAILED, FAILURE)]},
            "! v1 on the migrated data: web failed: exited with code 1",
            None,
        ),
    ],
)
def test_each_observation_has_its_line_and_its_consequence(fields, line, severity):
    report = Report(copied_bytes=1 << 20, **fields)
    lines = [f"{'! ' * one.is_warning}{one.text}" for one in describe_report(report, "a", "v1", ["worker"])]
    assert (lines[0], lines[-1]) == ("copied 1.0 MiB on a", "not started: worker")
    assert line in lines
    # The release stores these lines, and a container's output may have secrets.
    assert not any("safe" in one or "no such column" in one for one in lines)
    findings = list(judge_report(report, "shop"))
    assert [finding.severity for finding in findings] == [severity] * (severity is not None)
    assert all(finding.message.endswith("\n    no such column") for finding in findings if finding.is_failure)


def test_a_long_report_keeps_the_losses():
    changes = [TableChange(table=f"t{number}", rows=1, filled=1) for number in range(LINES_MAX + 1)]
    changes.append(TableChange(table="z\x1b", rows=1, deleted=1))
    unchanged = [ComparedDatabase(name=f"file{number}", tables=1) for number in range(DATABASES_MAX)]
    report = Report(copied_bytes=0, databases=[*unchanged, ComparedDatabase(name="db", tables=99, changes=changes)])
    _, first, *others, last = describe_report(report, "a", "v1", [])
    assert first.is_warning and "1 of 1 row deleted" in first.text and "\x1b" not in first.text
    assert (others[LINES_MAX - 1].text, last.text) == ("db: and 2 more tables", "and 1 more database")
