"""Put verwalter's own words into `ManorProblem` alerts.

A problem's text changes with every restart that it counts, so it cannot be a label of `manor_problem`. The agent that
evaluates the rule requests it from the verwalter on its node instead.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.cantal.alerting.alerts import Alert, Alerts
from manor.cantal.alerting.announcements import Announcement
from manor.http.client import Client, ClientError
from manor.http.trust.requests import sign_as_this_machine

RULE: Final = "ManorProblem"
TIMEOUT_S: Final = 5.0
LISTED_MAX: Final = 5  # problems or domains in one alert
MESSAGE_CHARACTERS_MAX: Final = 400

log = logging.getLogger(__name__)


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an entry of verwalter's `/v1/problems` that alerts use."""

    kind: str
    severity: str
    role: str | None = None
    node: str | None = None
    message: str
    remedy: str
    command: str | None = None
    domains: list[str] = []


class _Problems(msgspec.Struct):
    problems: list[Problem]


@dataclass(frozen=True)
class ProblemSource:
    url: str
    key_file: Path | None
    node_id: str

    def fetch(self) -> list[Problem]:
        """Blocks. Returns none if verwalter fails, because the alerts must go out all the same."""
        try:
            response = self._client().get("/v1/problems", _Problems)
        except ClientError as error:
            log.info("alerting.no_details reason=%s", error)
            return []
        return response.problems

    def fetch_announcements(self) -> list[Announcement]:
        """Blocks. Returns none if verwalter fails; it still lists them when it is back."""
        try:
            return self._client().get("/v1/announcements", list[Announcement])
        except ClientError as error:
            log.debug("alerting.no_announcements reason=%s", error)
            return []

    def _client(self) -> Client:
        signer = None if self.key_file is None else sign_as_this_machine(self.key_file, node_id=self.node_id)
        return Client(self.url, signer=signer, answer_within_s=TIMEOUT_S)


def lacks_leader(alerts: Sequence[Alert]) -> bool:
    """Only a leader looks for most problems, so without one, their absence does not mean that they have ended."""
    return any(("kind", "no_leader") in alert.labels for alert in alerts)


def add_details(alerts: Sequence[Alert], problems: Sequence[Problem], previous: Alerts) -> list[Alert]:
    """An alert whose problem is not listed keeps its last text: the series ends a moment after the problem."""
    grouped: dict[tuple[str | None, ...], list[Problem]] = {}
    for problem in problems:
        grouped.setdefault((problem.kind, problem.role, problem.node, problem.severity), []).append(problem)
    detailed = []
    for alert in alerts:
        own = grouped.get(tuple(map(dict(alert.labels).get, ("kind", "role", "node", "severity"))))
        annotations = _annotations(own) if own else previous.get(alert.labels, alert).annotations
        detailed.append(replace(alert, annotations=annotations))
    return detailed


def _annotations(problems: Sequence[Problem]) -> dict[str, str]:
    annotations = {
        "summary": _join("; ", [problem.message[:MESSAGE_CHARACTERS_MAX] for problem in problems]),
        "domains": _join(", ", sorted({domain for problem in problems for domain in problem.domains})),
        "remedy": problems[0].remedy,
        "command": problems[0].command or "manor status",
    }
    return {name: text for name, text in annotations.items() if text}


def _join(separator: str, texts: Sequence[str]) -> str:
    rest = [f"and {len(texts) - LISTED_MAX} more"] if len(texts) > LISTED_MAX else []
    return separator.join([*texts[:LISTED_MAX], *rest])
