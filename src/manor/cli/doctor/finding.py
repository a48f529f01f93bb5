"""The result of one check."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Verdict(Enum):
    GOOD = "ok"
    LACKING = "lacking"  # manor cannot work; the exit status is 1
    WARNING = "warning"  # a feature does not work


@dataclass(frozen=True, slots=True)
class Finding:
    what: str
    verdict: Verdict
    text: str

    @property
    def label(self) -> str:
        """Return the word that starts its line. JSON has the verdict."""
        return self.verdict.value


class Outage(Finding):
    """Something is down, not missing. It is labelled as in `manor status`."""

    def __init__(self, what: str, text: str) -> None:
        super().__init__(what, Verdict.LACKING, text)

    @property
    def label(self) -> str:
        return "critical"
