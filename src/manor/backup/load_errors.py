"""Find the errors of a load in what its programs wrote. Most clients can skip a statement and still exit with 0."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from manor.config.program_errors import without_middle

_CLIENT_ERROR: Final = re.compile(
    r"""
      ^ERROR\ \d+\ \(\w+\)\ at\ line\ .*                           # mysql, mariadb
    | ^(Parse\ error|Runtime\ error|Error:)\ near\ line\ .*        # sqlite3
    | ^(\S+\t)?\d+\ document\(s\)\ restored\ successfully\.\ [1-9].*  # mongorestore, after the time
    | ^errors:\ [1-9]\d*,\ replies:\ \d+                           # redis-cli --pipe
    | ^pg_restore:\ error:\ (?!could\ not\ execute\ query).*       # the others are judged by their statement
    """,
    re.VERBOSE,
)
_POSTGRES_CLIENT_LINE: Final = re.compile(
    r"(?:psql:\S* |pg_restore: (?:[^\"]*?|.*?\": ))?(ERROR|STATEMENT|Command was): +(.*)"  # not within a quoted name
)
_POSTGRES_LOG_LINE: Final = re.compile(r"(?!\t).*?\b([A-Z]+):  (.*)")
# On a new server, `--clean` has nothing to drop, and the image has created some roles, databases and `public`.
_HARMLESS_STATEMENT: Final = re.compile(
    r'CREATE ROLE |CREATE SCHEMA "?public"?;|DROP |ALTER TABLE .* DROP (CONSTRAINT|DEFAULT)'
    r"|SELECT pg_catalog\.lo_unlink\("
)
# Only at the start, after an optional SQLSTATE: other errors quote the user's data.
_HARMLESS_MESSAGE: Final = re.compile(
    r'(?:\w{5}: )?(?:(role|database) ".*" already exists|current user cannot be dropped)'
)


@dataclass(slots=True)
class _SqlError:
    message: str
    statement: str = ""

    def is_harmless(self) -> bool:
        return bool(_HARMLESS_STATEMENT.match(self.statement) or _HARMLESS_MESSAGE.match(self.message))


def first_error(client_lines: Iterable[str], postgres_log: Iterable[str] = ()) -> str | None:
    """Describe the first error that may have cost data, as the continuation of "it failed".

    PostgreSQL's log has the statements, which psql does not print, and the errors that a command has discarded.
    """
    postgres_lines = []
    for line in client_lines:
        if found := _CLIENT_ERROR.search(line):
            return f"with: {without_middle(found[0])}"
        if _POSTGRES_CLIENT_LINE.match(line):
            postgres_lines.append(line)
    # Those without a statement come from background workers.
    logged = [error for error in _sql_errors(postgres_log, _POSTGRES_LOG_LINE) if error.statement]
    explained = {error.message for error in logged}
    printed = [error for error in _sql_errors(postgres_lines, _POSTGRES_CLIENT_LINE) if error.message not in explained]
    for error in (*logged, *printed):
        if not error.is_harmless():
            place = f"at `{error.statement[:80]}`" if error.statement else "with"
            return f"{place}: {without_middle(error.message, 200)}"
    return None


def _sql_errors(lines: Iterable[str], pattern: re.Pattern[str]) -> list[_SqlError]:
    errors: list[_SqlError] = []
    awaits_statement = False
    for found in filter(None, map(pattern.match, lines)):
        label, text = found.groups()
        if label == "ERROR":
            errors.append(_SqlError(text))
            awaits_statement = True
        elif label in ("STATEMENT", "Command was"):
            if awaits_statement:
                errors[-1].statement = text
            elif pattern is _POSTGRES_CLIENT_LINE:  # the server's message was not in English
                errors.append(_SqlError("the server refused it", text))
            awaits_statement = False
        elif label in ("LOG", "WARNING", "FATAL"):
            awaits_statement = False
    return errors
