"""What a check finds, and the one place that prints it: as a line, in a table, or as JSON.

Where manor can do what Docker does, it does that, and finds nothing. Where it cannot, and data, access or the user's
meaning is at stake, it finds a hazard or an error, before anything changes. A warning is only for what cannot hurt.

Both go to standard error, as `warning: PLACE: CAUSE; REMEDY` and `hazard: PLACE: CAUSE; REMEDY`.
Only an error that ends a command starts with the command's name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final

import msgspec

from manor.config.errors import ManorError, visible


class Severity(Enum):
    NOTICE = auto()
    WARNING = auto()
    # It stops the command unless the user accepts it. Its remedy names the line that settles it for good.
    HAZARD = auto()
    ERROR = auto()
    # An error that is an outage, as in `manor status`.
    CRITICAL = auto()
    PASSED = auto()


# The word for each severity in a table, which scripts also read as `verdict`.
_VERDICTS: Final = {Severity.PASSED: "ok", Severity.ERROR: "lacking", Severity.CRITICAL: "lacking"}
_LABELS: Final = {Severity.WARNING: "warning: ", Severity.HAZARD: "hazard: "}


class Finding(msgspec.Struct, frozen=True):
    """A result of a check. `at` is what it is about, such as a project, a node or a position in a file."""

    severity: Severity
    message: str
    at: object = None
    remedy: str = ""

    def __str__(self) -> str:
        place = "" if self.at is None else f"{self.at}: "
        return f"{_LABELS.get(self.severity, '')}{place}{_with_remedy(self)}"

    @property
    def is_failure(self) -> bool:
        return self.severity in (Severity.ERROR, Severity.CRITICAL)


class FindingLine(str):
    """A finding's line. Any `say` prints it as text, and a display for scripts adds its `fields`."""

    fields: dict[str, str]


def line_of(finding: Finding) -> str:
    line = FindingLine(finding)
    line.fields = _fields_of(finding)
    return line


def is_warning(line: str) -> bool:
    """Return whether a line is a warning or a hazard, and so belongs on standard error."""
    return line.startswith(tuple(_LABELS.values()))


def print_line(line: str) -> None:
    """Print a warning or a hazard on standard error, and any other line on standard output."""
    # The line is one write, because several threads print.
    print(f"{line}\n", end="", file=sys.stderr if is_warning(line) else sys.stdout, flush=True)


def warning_text(message: str, remedy: str = "", *, at: object = None) -> str:
    """Return a warning to keep or send. msgspec cannot encode the `FindingLine` of `warning_line`."""
    return str(Finding(Severity.WARNING, message, at, remedy))


def warning_line(message: str, remedy: str = "", *, at: object = None) -> str:
    return line_of(Finding(Severity.WARNING, message, at, remedy))


def warn(message: str, remedy: str = "", *, say: Callable[[str], None] = print_line) -> None:
    """Print a warning, by default on standard error."""
    say(warning_line(message, remedy))


def report_findings(
    findings: Iterable[Finding], say: Callable[[str], None], error: type[ManorError] = ManorError
) -> str | None:
    """Print all findings, and then raise `error` with the remedy of the first error.

    Return the refusal for a script without `--yes` if there is only a hazard, which the operator may accept; else None.
    """
    refusals: dict[Severity, str] = {}
    for finding in findings:
        is_refused = finding.severity in (Severity.ERROR, Severity.HAZARD)
        if is_refused:
            refusals.setdefault(finding.severity, f"nothing was changed; {finding.remedy}")
        say(visible(line_of(msgspec.structs.replace(finding, remedy="") if is_refused else finding)))
    if Severity.ERROR in refusals:
        raise error(refusals[Severity.ERROR])
    return refusals.get(Severity.HAZARD)


def print_findings(findings: Sequence[Finding], *, as_json: bool, reword: Callable[[str], str] = str) -> None:
    """Print a JSON list, or a table with a row for each finding, whose text passes through `reword`."""
    rows = [
        {"what": str(finding.at), "verdict": _VERDICTS.get(finding.severity, "warning"), "text": _with_remedy(finding)}
        | _fields_of(finding)
        for finding in findings
    ]
    if as_json:
        import json  # most commands start without it

        print(json.dumps(rows))
        return
    width = max(len(row["what"]) for row in rows)
    for finding, row in zip(findings, rows, strict=True):
        label = "critical" if finding.severity is Severity.CRITICAL else row["verdict"]
        print(f"{label:<8} {row['what']:<{width}} {reword(row['text'])}")


def _fields_of(finding: Finding) -> dict[str, str]:
    return {"severity": finding.severity.name.lower(), "message": finding.message, "remedy": finding.remedy}


def _with_remedy(finding: Finding) -> str:
    if not finding.remedy:
        return finding.message
    is_sentence = finding.remedy[0].isupper()  # as the remedy of a cluster's problem is
    return f"{finding.message}{'.' if is_sentence else ';'} {finding.remedy}"
