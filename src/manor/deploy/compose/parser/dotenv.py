"""Parse `.env` and `env_file` files by Compose's rules. Messages never quote a line: it may hold a password."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from manor.config.dialect import MIB
from manor.config.errors import Position
from manor.config.expansion import ExpansionBudget
from manor.config.files import read_input
from manor.config.syntax_errors import decoded
from manor.deploy.compose.parser.interpolation import PASSWORD_NAME, interpolate
from manor.deploy.compose.parser.model import Diagnostics, FileSource, Located, from_disk, located

FILE_BYTES_MAX: Final = MIB

_IGNORED: Final = re.compile(r"(?:\s+|#[^\n]*)*")
_KEY: Final = re.compile(r"(?:export[^\S\n]++)?([\w.\[\]-]++)[^\S\n]*+(?:([=:])[^\S\n]*+|$)", re.MULTILINE)
_QUOTED: Final = re.compile(r"""(["'])((?:\\.|(?!\1)[^\\])*)\1""", re.DOTALL)
_REST_OF_LINE: Final = re.compile("[^\n]*")
_UNDECODED: Final = re.compile(r"[\udc80-\udcff]")
_ESCAPE: Final = re.compile(r"\\(0[0-3][0-7]{2}|.)")
_ESCAPES: Final = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}


def read_env_file(
    path: Path,
    shown: str,
    variables: Mapping[str, str],
    diagnostics: Diagnostics,
    *,
    earlier: Mapping[str, str] = {},
    raw: bool = False,
    on_use: Callable[[str], object] = lambda _: None,
    budget: ExpansionBudget | None = None,
    source: FileSource = from_disk,
) -> dict[str, str]:
    """Read a file; see `parse_env`. With `raw`, quotes and `$` are ordinary characters. Raises OSError."""
    private = source(path, "raw-env" if raw else "env")
    content = read_input(path, FILE_BYTES_MAX + 1) if private is None else private.content
    text, error = decode_env(content, shown)
    if len(content) > FILE_BYTES_MAX:
        error = Position(shown, 1, 1), "the file is larger than 1 MiB; pass large values as `secrets` or `configs`"
    if error:
        diagnostics.error(*error)
        return {}
    return parse_env(text, shown, variables, diagnostics, earlier=earlier, raw=raw, on_use=on_use, budget=budget)


def decode_env(content: bytes, file: str) -> tuple[str, tuple[Position, str] | None]:
    """Return an env file's text, or an error. As in Docker Compose, a comment may be in any encoding."""
    text, error = decoded(content, file, "surrogateescape")
    if _UNDECODED.search(text):
        for name, value in parse_env(text, file, {}, Diagnostics()).items():
            if _UNDECODED.search(value):
                assert isinstance(name, Located)
                return "", (name.at, f"the value of {name} is not UTF-8; save the file in UTF-8")
    return _UNDECODED.sub("?", text), error


def parse_env(
    text: str,
    file: str,
    variables: Mapping[str, str],
    diagnostics: Diagnostics,
    *,
    earlier: Mapping[str, str] = {},
    raw: bool = False,
    on_use: Callable[[str], object] = lambda _: None,
    budget: ExpansionBudget | None = None,
    assignments: list[tuple[str, str]] | None = None,
) -> dict[str, str]:
    """Add the assignments to those of `earlier` files.

    References are looked up in `variables` first, and their names are passed to `on_use`.
    Each name is appended to `assignments`, with its assignment as written.
    Raises ConfigError if the values exceed the `budget`, which by default is this file's own.
    """
    budget = budget or ExpansionBudget()
    text = text.replace("\r\n" if "\n" in text else "\r", "\n")
    values = dict(earlier)
    assignments = [] if assignments is None else assignments
    scope = ChainMap(dict(variables), values)
    offset = counted = 0
    line = 1
    while (offset := _skip(_IGNORED, text, offset)) < len(text):
        line += text.count("\n", counted, offset)
        counted = offset
        at = Position(file, line, 1)
        key = _KEY.match(text, offset)
        if key is None:
            diagnostics.error(at, "not an assignment; write `NAME=value`, or start a comment with `#`")
            offset = _skip(_REST_OF_LINE, text, offset)
            continue
        name = located(key[1], at)
        offset = key.end()
        if not key[2]:
            assignments.append((name, name))
            on_use(name)
            budget.spend(at, characters=len(name) + len(variables.get(name, "")), values=1)
            if name in variables:
                values[name] = variables[name]
            continue
        if raw or not text.startswith(("'", '"'), offset):
            offset = _skip(_REST_OF_LINE, text, offset)
            value = text[key.end(2) : offset] if raw else text[key.end() : offset].partition(" #")[0].rstrip()
            expands = not raw
        elif quoted := _QUOTED.match(text, offset):
            offset = quoted.end()
            expands = quoted[1] == '"'
            value = _ESCAPE.sub(_unescape, quoted[2]) if expands else quoted[2].replace("\\'", "'")
        else:
            diagnostics.error(at, f"the quoted value of {name} does not end; add the closing quote")
            break
        assignments.append((name, text[key.start() : offset]))
        values[name] = _expand(name, value, at, scope, diagnostics, on_use) if expands else value
        budget.spend(at, characters=len(name) + len(values[name]), values=1 + value.count("$"))
    return values


def _expand(
    name: str,
    value: str,
    at: Position,
    scope: Mapping[str, str],
    diagnostics: Diagnostics,
    on_use: Callable[[str], object],
) -> str:
    # What looks like a variable's name is often the rest of a password, so it is not printed.
    cause, remedy = f"the value of {name} refers to an unset variable", "put it in single quotes if its `$` is literal"

    def report_unset(_: object) -> None:
        if PASSWORD_NAME.search(name):
            diagnostics.hazard(at, cause, f"{remedy}, or write `${{NAME:-}}` if that may be empty")
        else:
            diagnostics.warn(at, f"{cause}; {remedy}")

    def report_use(name: str, **_: bool) -> None:
        on_use(name)

    try:
        return interpolate(value, scope, report_unset, on_use=report_use)
    except ValueError as error:
        diagnostics.error(at, f"{name}: {error}")
        return ""


def _skip(pattern: re.Pattern[str], text: str, offset: int) -> int:
    match = pattern.match(text, offset)
    return match.end() if match else offset


def _unescape(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 8)) if len(escape[1]) > 1 else _ESCAPES.get(escape[1], escape[0])
