"""Query errors and annotations (warnings and infos)."""

from __future__ import annotations

from typing import Final

NOTES_MAX: Final = 100


class QueryFailed(ValueError):
    """A valid query failed during execution. Messages follow Prometheus's."""


class QueryTimeout(QueryFailed):
    """The query exceeded its timeout."""


class Annotations:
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
