"""Locate the error in a query that `promql-parser` rejected, because its messages have no position.

A loose recogniser walks the query. A syntax error is at the first token that it cannot accept. Any other error is at
the start of the innermost subexpression that the real parser rejects.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

REPARSED_CHARACTERS_MAX: Final = 100_000

_STRING = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|`[^`]*`"""
_NAME = r"(?:[a-z_]|:(?=[a-z_:]))[a-z0-9_:]*"
_NUMBER = r"\.?\d(?:e[-+]|[\w.])*"
_DURATION = r"(?:\d+(?:ms|[smhdwy]))+|[\d.]+"
_OPERATOR = r"[-+*/%^<>]|[=!<>]=|and|or|unless|atan2"
_TOKEN = re.compile(rf"#[^\n]*|{_STRING}|{_NAME}|{_NUMBER}|[=!<>]=|[=!]~|\S", re.IGNORECASE)


def locate(text: str, is_valid: Callable[[str], bool]) -> tuple[int, str | None]:
    """Return the error's offset and, for a syntax error, the unexpected token ("" at the end of the input)."""
    recogniser = _Recogniser(text)
    try:
        recogniser.expression()
        recogniser.expect("")
    except _UnexpectedToken:
        return recogniser.tokens[-1]
    except RecursionError:
        return 0, None
    budget = REPARSED_CHARACTERS_MAX
    for start, end in dict.fromkeys(recogniser.spans):
        budget -= end - start
        if budget >= 0 and not is_valid(text[start:end]):
            return start, None
    return 0, None


class _UnexpectedToken(Exception):
    pass


class _Recogniser:
    def __init__(self, text: str) -> None:
        found = [(token.start(), token[0]) for token in _TOKEN.finditer(text) if not token[0].startswith("#")]
        self.tokens = [(len(text), ""), *reversed(found)]  # a stack: the next token is last
        self.spans: list[tuple[int, int]] = []  # subexpressions, innermost first

    def accept(self, pattern: str) -> bool:
        matches = re.fullmatch(pattern, self.tokens[-1][1], re.IGNORECASE) is not None
        if matches:
            self.tokens.pop()
        return matches

    def expect(self, pattern: str) -> None:
        if not self.accept(pattern):
            raise _UnexpectedToken

    def expression(self) -> None:
        start = self.tokens[-1][0]
        self._operand()
        while self.accept(_OPERATOR):
            self.accept("bool")
            self._label_list("on|ignoring")
            if self.accept("group_left|group_right") and self.accept(r"\("):
                self._list(self._label, r"\)")
            self._operand()
        self.spans.append((start, self.tokens[-1][0]))

    def _operand(self) -> None:
        while self.accept("[-+]"):
            pass
        start = self.tokens[-1][0]
        if self.accept(r"\("):
            self.expression()
            self.expect(r"\)")
        elif self.accept("{"):
            self._list(self._matcher, "}")
        elif not self.accept(f"{_NUMBER}|{_STRING}"):
            self.expect(_NAME)
            self._label_list("by|without")
            if self.accept(r"\("):
                self._list(self.expression, r"\)")
                self._label_list("by|without")
            elif self.accept("{"):
                self._list(self._matcher, "}")
        self._modifiers()
        self.spans.append((start, self.tokens[-1][0]))

    def _modifiers(self) -> None:
        while True:
            if self.accept(r"\["):
                self.expect(_DURATION)
                if self.accept(":"):
                    self.accept(_DURATION)
                self.expect("]")
            elif self.accept("offset|@"):
                self.accept("[-+]")
                for pattern in (r"\(", r"\)") if self.accept("start|end") else (_NUMBER,):
                    self.expect(pattern)
            else:
                return

    def _list(self, item: Callable[[], None], closing: str) -> None:
        while not self.accept(closing):
            item()
            if not self.accept(","):
                self.expect(closing)
                return

    def _label_list(self, keyword: str) -> None:
        if self.accept(keyword):
            self.expect(r"\(")
            self._list(self._label, r"\)")

    def _label(self) -> None:
        self.expect(f"{_NAME}|{_STRING}")

    def _matcher(self) -> None:
        self._label()
        if self.accept("=|!=|=~|!~"):
            self.expect(_STRING)
