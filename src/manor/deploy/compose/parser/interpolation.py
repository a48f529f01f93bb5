"""Variable substitution: `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:?error}`, `${NAME:+other}` and `$$`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Final, Protocol

import msgspec

NESTING_MAX: Final = 32
REMEDY_LENGTH_MAX: Final = 1000
VALUE_LENGTH_MAX: Final = 1024 * 1024  # variables that refer to each other can double in size with every line
PASSWORD_NAME: Final = re.compile("(PASSWORD|PASSWD|_PASS|SECRET|SECRET_KEY)$")

_SET_IT: Final = "set it in .env or in the environment"
_NAME: Final = "[A-Za-z_][A-Za-z0-9_]*"
_REFERENCE: Final = re.compile(rf"\$(?:(\$)|({_NAME})|\{{({_NAME})(\}}|:?[-+?])|\{{)")
_BRACE: Final = re.compile("[{}]")
_MALFORMED: Final = "invalid `${…}`; write `${NAME}` or `${NAME:-default}`, or `$$` for a literal `$`"


class OnUse(Protocol):
    """Is told of each use of a variable; see `Reference`."""

    def __call__(self, name: str, *, has_value: bool, is_needed: bool) -> None: ...


def interpolate(
    text: str,
    variables: Mapping[str, str],
    on_unset: Callable[[str], None],
    _depth: int = 0,
    *,
    on_use: OnUse | None = None,
    advise: Callable[[str], str] = lambda _: _SET_IT,
) -> str:
    """Substitute variables. One that is unset and has no default becomes empty, and is passed to `on_unset`.

    `advise` says how to set a required variable.

    Raises:
        ValueError: invalid syntax, or a required variable is missing.
    """
    return _Substitution(text, variables, on_unset, on_use, advise).between(0, len(text), _depth)


class _Substitution(msgspec.Struct, dict=True):
    """Substitutes the variables in parts of one text, whose braces it pairs only once."""

    text: str
    variables: Mapping[str, str]
    on_unset: Callable[[str], None]
    on_use: OnUse | None
    advise: Callable[[str], str]

    def between(self, offset: int, limit: int, depth: int) -> str:
        if depth > NESTING_MAX:
            raise ValueError(f"variables are nested more than {NESTING_MAX} deep; simplify the value")
        pieces: list[str] = []
        length = 0
        while match := _REFERENCE.search(self.text, offset, limit):
            pieces.append(self.text[offset : match.start()])
            offset = match.end()
            dollar, bare, braced, operator = match.groups()
            name = bare or braced
            if dollar:
                value = "$"
            elif not name:
                raise ValueError(_MALFORMED)
            elif operator in (None, "}"):
                value = self._plain(name)
            else:
                end = self._closing_brace(match.start() + 1, limit)
                value = self._with_operator(name, operator, offset, end, depth)
                offset = end + 1
            length += len(value)
            if length > VALUE_LENGTH_MAX:
                raise ValueError("the value is longer than 1 MiB after substituting variables; put it in a file")
            pieces.append(value)
        return "".join(pieces) + self.text[offset:limit]

    def _plain(self, name: str) -> str:
        if name not in self.variables:
            self.on_unset(name)
        value = self.variables.get(name, "")
        if self.on_use is not None:
            self.on_use(name, has_value=bool(value), is_needed=bool(value))
        return value

    def _with_operator(self, name: str, operator: str, start: int, end: int, depth: int) -> str:
        value = self.variables.get(name, "")
        is_set = bool(value) if operator[0] == ":" else name in self.variables
        if self.on_use is not None:
            is_default = operator[-1] == "-" and value == self.text[start:end]
            self.on_use(name, has_value=is_set, is_needed=is_set and not is_default)
        if is_set != (operator[-1] == "+"):
            return value
        operand = self.between(start, end, depth + 1)
        if operator[-1] == "?":
            remedy = " ".join(operand[:REMEDY_LENGTH_MAX].split()) or self.advise(name)
            raise ValueError(f"the required variable {name} has no value; {remedy}")
        return operand

    def _closing_brace(self, opening: int, limit: int) -> int:
        end = self._closing_braces.get(opening, limit)
        if end >= limit:  # a default may contain an unbalanced `{`
            end = self.text.rfind("}", opening, limit)
        if end < 0:
            raise ValueError(_MALFORMED)
        return end

    @cached_property
    def _closing_braces(self) -> dict[int, int]:
        """The position of each `}`, by that of its `{`."""
        pairs: dict[int, int] = {}
        unclosed: list[int] = []
        for brace in _BRACE.finditer(self.text):
            if brace[0] == "{":
                unclosed.append(brace.start())
            elif unclosed:
                pairs[unclosed.pop()] = brace.start()
        return pairs
