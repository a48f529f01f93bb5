"""How a finding is printed: as a line, in a table, and as JSON."""

import json

import msgspec
import pytest

from manor.cantal.agent_config import read_directory
from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity, print_findings, report_findings, warn
from manor.image_delivery.progress import JsonDisplay

REPORT = [
    Finding(Severity.PASSED, "6.1", "kernel"),
    Finding(Severity.WARNING, "none of shop/data", "backups", "run `manor backup now`"),
    Finding(Severity.ERROR, "not found", "ssh", "install OpenSSH"),
    Finding(Severity.CRITICAL, "b is dead", "cluster", "Start it."),
]


def test_a_table_has_a_row_for_each_finding(capsys):
    print_findings(REPORT, as_json=False)
    assert capsys.readouterr().out.splitlines() == [
        "ok       kernel  6.1",
        "warning  backups none of shop/data; run `manor backup now`",
        "lacking  ssh     not found; install OpenSSH",
        "critical cluster b is dead. Start it.",
    ]


def test_json_has_the_released_fields_beside_the_severity_and_the_remedy(capsys):
    print_findings(REPORT, as_json=True)
    rows = json.loads(capsys.readouterr().out)
    assert [row["verdict"] for row in rows] == ["ok", "warning", "lacking", "lacking"]
    assert rows[3] == {
        "what": "cluster",
        "verdict": "lacking",
        "text": "b is dead. Start it.",
        "severity": "critical",
        "message": "b is dead",
        "remedy": "Start it.",
    }


def test_a_warning_goes_to_standard_error_or_to_a_display_with_its_fields(capsys):
    warn("a is down", "start it")
    assert capsys.readouterr() == ("", "warning: a is down; start it\n")
    warn("a is down", "start it", say=JsonDisplay().say)
    assert json.loads(capsys.readouterr().out) == {
        "event": "message",
        "text": "warning: a is down; start it",
        "severity": "warning",
        "message": "a is down",
        "remedy": "start it",
    }


def test_an_error_refuses_after_all_findings_are_printed_and_a_hazard_leaves_that_to_the_caller():
    hazard = Finding(Severity.HAZARD, "a still runs", remedy="add --yes")
    error = Finding(Severity.ERROR, "b has a copy", remedy="switch b off")
    lines = []
    assert report_findings([hazard], lines.append) == "nothing was changed; add --yes"
    with pytest.raises(ManorError, match=r"^nothing was changed; switch b off$"):
        report_findings([hazard, error, Finding(Severity.NOTICE, "c is \x1b")], lines.append)
    assert lines == ["hazard: a still runs", "hazard: a still runs", "b has a copy", "c is \\x1b"]


def test_the_warnings_of_cantals_config_can_be_sent_in_its_status(tmp_path):
    (tmp_path / "rules").mkdir()
    (tmp_path / "rules/site.txt").touch()
    [warning] = json.loads(msgspec.json.encode(read_directory(tmp_path).warnings))
    assert warning.startswith(f"warning: {tmp_path}/rules/site.txt: ignored; ")
