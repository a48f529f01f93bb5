"""Find the roles that a `pg_dump` needs. It names owners and grantees, but only `pg_dumpall` creates them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

# Each alternative also matches the first part of its token, which the next block may continue.
_TOKEN: Final = re.compile(
    rb"""
      (?:--|\\) [^\n]*                  # a comment, or a command of psql
    | "(?:[^"]++|"")*+"?
    | '(?:[^']++|'')*+'?
    | \$\w*\$?
    | [\w\x80-\xff][\w\x80-\xff$]*
    | \S
    """,
    re.VERBOSE,
)
_END_OF_ROWS: Final = b"\n\\.\n"
_NO_ROLES: Final = ("PUBLIC", "public", "DEFAULT", "CURRENT_USER")


class RoleFinder:
    """Reads SQL as pg_dump writes it, with keywords in capitals. Rows, strings and function bodies are skipped."""

    def __init__(self) -> None:
        self.encoding = "UTF8"
        self.creates_public_schema = False
        self._named: set[str] = set()
        self._created: set[str] = set()
        self._statement: list[str] = []
        self._unread = b""
        self._skip_past = b""

    def needed_roles(self) -> list[str]:
        """Return the roles that the dump names and does not create, except PostgreSQL's own."""
        return sorted(role for role in self._named - self._created if not role.startswith("pg_"))

    def write(self, block: bytes) -> None:
        text = self._unread + block
        position = 0
        while True:
            if self._skip_past:
                end = text.find(self._skip_past, position)
                if end < 0:
                    position = max(position, len(text) - len(self._skip_past))
                    break
                position = end + len(self._skip_past)
                self._skip_past = b""
            token = _TOKEN.search(text, position)
            if token is None or token.end() == len(text):
                break
            position = token.end()
            self._read_token(token[0])
        self._unread = text[position:]

    def _read_token(self, token: bytes) -> None:
        if token == b";":
            self._read_statement(self._statement)
            self._statement = []
        elif token.startswith(b"$") and token.endswith(b"$", 1):
            self._skip_past = token
        elif self._statement != ["INSERT"] and not token.startswith((b"--", b"\\")):
            self._statement.append(os.fsdecode(token))

    def _read_statement(self, words: Sequence[str]) -> None:
        match words:
            case ["COPY", *_, "FROM", "stdin"]:
                self._skip_past = _END_OF_ROWS
            case ["SET", "client_encoding", "=", encoding]:
                self.encoding = _unquote(encoding)
            case ["CREATE", "SCHEMA", "public" | '"public"']:
                self.creates_public_schema = True
            case ["CREATE", "ROLE", role, *_]:
                self._created.add(_unquote(role))
            case _:
                self._named.update(_unquote(role) for role in _roles_in(words) if role not in _NO_ROLES)


def _roles_in(words: Sequence[str]) -> Iterator[str]:
    match words:
        case (
            ["ALTER", *_, "OWNER", "TO", role]
            | ["ALTER", "ROLE", role, "IN", "DATABASE", *_]
            | ["SET", "SESSION", "AUTHORIZATION", role]
            | ["CREATE", "USER", "MAPPING", "FOR", role, *_]
        ):
            yield role
        case ["GRANT" | "REVOKE", *_] | ["ALTER", "DEFAULT", "PRIVILEGES", *_]:
            yield from (word for before, word in pairwise(words) if before in ("TO", "FROM", "ROLE"))
        case ["CREATE", "POLICY", *_]:
            for before, word in pairwise(words):
                if word == "(":  # its condition
                    break
                if before in ("TO", ","):
                    yield word


def _unquote(word: str) -> str:
    quote = word[0]
    return word[1:-1].replace(quote * 2, quote) if quote in "'\"" else word
