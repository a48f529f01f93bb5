"""What a query says besides its result: why it failed, and what may be wrong with it."""

from __future__ import annotations

from typing import Final

NOTES_MAX: Final = 100


class QueryFailed(ValueError):
    """The query is well formed but has no answer; the message is worded as Prometheus does."""


class OutOfTime(QueryFailed):
    """query timed out in expression evaluation"""


class Notes:
    """Annotations of one evaluation, each once."""

    def __init__(self) -> None:
        self.warnings: dict[str, None] = {}
        self.infos: dict[str, None] = {}

    def warn(self, text: str) -> None:
        if len(self.warnings) < NOTES_MAX:
            self.warnings[f"PromQL warning: {text}"] = None

    def inform(self, text: str) -> None:
        if len(self.infos) < NOTES_MAX:
            self.infos[f"PromQL info: {text}"] = None
