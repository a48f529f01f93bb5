"""Quotes, escapes and variables in the arguments of Dockerfile instructions, as BuildKit reads them."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Mapping
from typing import Final

from manor.vagga.errors import ConfigurationError

_NAME: Final = re.compile(r"\$(\w+)|\$\{(\w+)(:?[-+?]|##?|%%?|//?|(?=\}))")


class MissingVariable(ConfigurationError):
    """`${NAME?}` has no value. The message lacks its position."""


def json_form(text: str) -> list[str] | None:
    """The arguments of an instruction, if they are written as a JSON list."""
    with contextlib.suppress(ValueError):
        if text.startswith("[") and all(isinstance(word, str) for word in json.loads(text)):
            return list(json.loads(text))
    return None


def split(text: str, escape: str = "\\") -> list[str]:
    """The arguments of an instruction in either of its forms, still to be expanded."""
    if (listed := json_form(text)) is not None:
        return listed
    mark = re.escape(escape)
    return re.findall(rf"""(?:{mark}.|"(?:{mark}.|[^"{mark}])*"|'[^']*'|\S)+""", text)


def replace_variables(text: str, pattern: str, replace: Callable[[str], str], escape: str = "\\") -> str:
    """Replace the matches of `pattern`, except those that are escaped or in single quotes."""
    is_quoted, at, parts = False, 0, []
    tokens = re.compile(f"(?s)({pattern})|{re.escape(escape)}.|.")
    while found := tokens.match(text, at):
        token = found[0]
        if token == "'" and not is_quoted:
            token = "".join((token, *text[at + 1 :].partition("'")[:2]))
        is_quoted ^= token == '"'
        at += len(token)
        parts.append(token if found[1] is None else replace(token))
    return "".join(parts)


def expand(
    text: str,
    variables: Mapping[str, str],
    escape: str = "\\",
    *,
    is_document: bool = False,
    is_strict: bool = False,
    spend: Callable[[int], None] = lambda _: None,
) -> str:
    """Substitute variables and remove quotes. In a here-document, quotes are text. `is_strict` enforces `${A?}`.

    `spend` gets the length of each substituted text before it is copied, and may raise.
    """
    try:
        return _Reader(text, variables, escape, is_document, is_strict, spend).read()
    except RecursionError:
        raise ConfigurationError(
            f"the Dockerfile nests too many variables in `{text[:40]}…`; use several ARGs"
        ) from None


class _Reader:
    def __init__(
        self,
        text: str,
        variables: Mapping[str, str],
        escape: str,
        is_document: bool,
        is_strict: bool,
        spend: Callable[[int], None],
    ) -> None:
        self._text, self._variables, self._escape, self._is_document = text, variables, escape, is_document
        self._at, self._is_strict = 0, is_strict
        self._spend = spend

    def read(self, until: str = "", *, is_quoted: bool = False, is_pattern: bool = False) -> str:
        """Read up to one of the characters of `until`, and stop before it."""
        parts = []
        while (character := self._peek()) and character not in until:
            if found := _NAME.match(self._text, self._at):
                self._at = found.end()
                parts.append(self._substitute(found[1] or found[2], found[3]))
                continue
            self._at += 1
            if character == self._escape and (not is_quoted or self._peek() in ('"', "$", self._escape)):
                parts.append("\\" * is_pattern + self._take())
            elif character in "'\"" and not (is_quoted or self._is_document):
                parts.append(self._quoted(character))
            else:
                parts.append(character)
        return "".join(parts)

    def _peek(self) -> str:
        return self._text[self._at : self._at + 1]

    def _take(self) -> str:
        self._at += 1
        return self._text[self._at - 1 : self._at]

    def _quoted(self, quote: str) -> str:
        if quote == '"':
            inside = self.read(quote, is_quoted=True)
        else:
            inside = self._text[self._at :].partition(quote)[0]
            self._at += len(inside)
        self._take()
        return inside

    def _substitute(self, name: str, operator: str | None) -> str:
        value = self._paid(self._variables.get(name, ""))
        if operator is None:
            return value
        word = self.read("/}" if "/" in operator else "}", is_pattern=operator[:1] in ("#", "%", "/"))
        replacement = ""
        if self._take() == "/":
            replacement = self.read("}")
            self._take()
        is_set = bool(value) if operator.startswith(":") else name in self._variables
        match operator.removeprefix(":"):
            case "-":
                return value if is_set else word
            case "+":
                return word if is_set else ""
            case "?" if self._is_strict and not is_set:
                raise MissingVariable(f"`{name}` needs a value{word and f' ({word})'}; set it in `args`")
            case "#" | "##":
                return value[_prefix_length(value, _wildcards(word), longest=operator == "##") :]
            case "%" | "%%":
                length = _prefix_length(value[::-1], _wildcards(word)[::-1], longest=operator == "%%")
                return value[: len(value) - length]
            case "/" | "//":
                pattern = _expression(_wildcards(word), longest=True)
                return re.sub(pattern, lambda _: self._paid(replacement), value, count=int(operator == "/"))
        return value

    def _paid(self, text: str) -> str:
        self._spend(len(text))
        return text


def _wildcards(pattern: str) -> list[str]:
    """One regular expression for each character of a pattern."""
    parts = re.findall(r"(?s)\\.|.", pattern)
    return [{"*": ".*", "?": "."}.get(part) or re.escape(part[-1]) for part in parts]


def _expression(wildcards: list[str], *, longest: bool) -> str:
    """Join `_wildcards` without exponential backtracking.

    Only the last star decides where a match ends, so the text between two stars keeps its first occurrence.
    """
    pieces = [""]
    for part in wildcards:
        if part == ".*":
            pieces.append("")
        else:
            pieces[-1] += part
    if len(pieces) == 1:
        return pieces[0]
    first, *middle, last = pieces
    return "".join([first, *(f"(?>.*?{piece})" for piece in middle), ".*" if longest else ".*?", last])


def _prefix_length(value: str, wildcards: list[str], *, longest: bool) -> int:
    found = re.match(_expression(wildcards, longest=longest), value)
    return found.end() if found else 0
