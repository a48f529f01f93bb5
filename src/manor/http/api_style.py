"""Conventions in which the two APIs differ: cantal's is FORGIVING, verwalter's is STRICT."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.routes import Suffixes


@dataclass(frozen=True, slots=True)
class ApiStyle:
    formats: tuple[Format, ...]
    other_suffixes: Suffixes
    needs_json_type: bool  # a body of another content type is 415
    says_ok: bool  # errors are `{"ok": false, "error"}`; else `{"error", "code"}`, and a page for browsers

    def document(self, problem: HttpProblem) -> dict[str, Any]:
        """The JSON body of an error response."""
        if self.says_ok:
            return {"ok": False, "error": problem.text, **problem.details}
        return {"error": problem.text, "code": problem.code, **problem.details}


FORGIVING: Final = ApiStyle(
    formats=(),
    other_suffixes=Suffixes.NOT_FOUND,
    needs_json_type=False,
    says_ok=True,
)
STRICT: Final = ApiStyle(
    formats=(Format.JSON, Format.PRETTY, Format.GRON),
    other_suffixes=Suffixes.JSON,
    needs_json_type=True,
    says_ok=False,
)
