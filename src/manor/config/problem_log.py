"""Collect a document's errors and warnings, and enforce its limit on the number of nodes."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from manor.config.dialect import NODES_MAX, Dialect
from manor.config.errors import Position, Problem
from manor.config.findings import warning_text


# Daemons read their files again and again, but log each warning once.
@lru_cache(maxsize=4096)
def log_warning(problem: Problem) -> None:
    """The default warning handler. In a command that has not configured logging, this prints to stderr."""
    import logging

    logging.getLogger("manor.config").warning(warning_text(str(problem._replace(kind=None))))


class ParseAborted(Exception):
    """A problem after which the file cannot be parsed any further."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(str(problem))
        self.problem = problem


class Report:
    """Collects the problems of a document and its includes, up to the dialect's limit."""

    def __init__(self, dialect: Dialect, warn: Callable[[Problem], None] | None) -> None:
        self.problems: list[Problem] = []
        # This maps a file and a line to the likely cause of any error on that line.
        self.causes: dict[tuple[str, int], str] = {}
        self._dialect = dialect
        self._warn = warn

    @property
    def full(self) -> bool:
        return len(self.problems) >= self._dialect.problems_max

    def made(
        self,
        at: Position,
        text: str,
        *,
        kind: str = "Validation Error",
        path: tuple[str | int, ...] = (),
        code: str | None = None,
    ) -> Problem:
        return Problem(at, text, kind if self._dialect.kinds else None, path, code)

    def add(self, problem: Problem) -> None:
        if not self.full:
            self.problems.append(problem)

    def error(self, at: Position, text: str, *, path: tuple[str | int, ...] = (), code: str | None = None) -> None:
        if cause := self.causes.get((at.file, at.line)):
            text = f"{text.partition('; ')[0]}: {cause}"
        self.add(self.made(at, text, path=path, code=code))

    def stop(
        self, at: Position, text: str, *, kind: str = "Parse Error", code: str | None = "YamlParse"
    ) -> ParseAborted:
        return ParseAborted(self.made(at, text, kind=kind, code=code))

    def warning(self, at: Position, text: str, *, path: tuple[str | int, ...] = ()) -> None:
        if self._warn is not None:
            self._warn(self.made(at, text, path=path))


class NodeBudget:
    """The remaining node budget of a document, with aliases and includes expanded."""

    def __init__(self) -> None:
        self.nodes_left = NODES_MAX

    def spend(self, nodes: int, at: Position, report: Report) -> None:
        self.nodes_left -= nodes
        if self.nodes_left < 0:
            raise report.stop(
                at, f"more than {NODES_MAX:,} values, aliases and includes expanded; repeat less", code="TooLarge"
            )
