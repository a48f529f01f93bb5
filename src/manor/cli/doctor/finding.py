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
