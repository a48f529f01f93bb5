"""Convert between a private file and the entries that the cluster stores of it. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from manor.config.errors import ManorError
from manor.deploy.compose.parser.dotenv import decode_env, parse_env
from manor.deploy.compose.parser.model import Diagnostics
from manor.model.stored_env import EnvEntry, FileKind

ENV_KINDS: Final = ("env", "raw-env")
_ESCAPES: Final = str.maketrans({"\\": "\\\\", '"': '\\"', "$": "\\$", "\n": "\\n", "\r": "\\r"})


def split_file(file: str, content: bytes, kind: FileKind) -> list[EnvEntry]:
    """Return a file's entries. An env file loses its comments, and keeps its references. Raises ManorError."""
    if kind not in ENV_KINDS:
        return [EnvEntry(file=file, secret=content, kind=kind)]
    text, error = decode_env(content, file)
    if error:
        raise ManorError(f"{error[0]}: {error[1]}")
    found: list[tuple[str, str]] = []
    values = parse_env(text, file, {}, Diagnostics(), raw=kind == "raw-env", assignments=found)
    lines: dict[str, str] = {}
    for name, line in found:
        if name in lines and any("$" in other for _, other in found):  # a reference may mean either value
            raise ManorError(f"{file} sets {name} twice; keep one of the lines")
        is_literal = kind == "env" and "$" not in line and name in values
        lines[str(name)] = format_assignment(name, values[name], kind) if is_literal else line
    variables = (
        EnvEntry(file=file, name=name, secret=line.encode(), kind=kind, position=position)
        for position, (name, line) in enumerate(lines.items())
    )
    return [EnvEntry(file=file, secret=b"", kind=kind), *variables]


def join_file(entries: Sequence[EnvEntry]) -> bytes:
    """Return the content of a file, from its entries in order."""
    return b"".join((entry.secret or b"") + (b"\n" if entry.name else b"") for entry in entries)


def format_assignment(name: str, value: str, kind: FileKind) -> str:
    """Return the line that gives a variable exactly this value. Raises ManorError."""
    if kind == "raw-env" and re.search("[\r\n]", value):
        raise ManorError("an env file with `format: raw` cannot hold a line break; use a file of `secrets`")
    if kind == "raw-env" or re.fullmatch(r"[\w@%+=:,./-]*", value):
        return f"{name}={value}"
    return f'{name}="{value.translate(_ESCAPES)}"'


def refers_to_itself(entry: EnvEntry) -> bool:
    """Return whether an assignment uses the shell's value of its own variable, as `TAG=${TAG:-latest}` does."""
    return entry.name in _references(entry)


def _references(entry: EnvEntry) -> set[str]:
    """Return the variables that an assignment may read, in whichever branch of `${A:-$B}`."""
    if entry.kind != "env":
        return set()
    line = join_file([entry]).decode(errors="replace")
    used: set[str] = set()
    # Which operands are read depends on which variables are set, so each one that is found is also tried as set.
    while True:
        known = len(used)
        parse_env(line, entry.file, dict.fromkeys(used, "set"), Diagnostics(), on_use=used.add)
        if len(used) == known:
            return used


def position_for(name: str, entries: Sequence[EnvEntry]) -> int:
    """Return the position in its file for a variable's literal value: before every line that refers to it."""
    positions = {entry.name: entry.position for entry in entries}
    position = positions.get(name, max(positions.values(), default=-1) + 1)
    others = (entry for entry in entries if entry.name != name and entry.position <= position)
    return min(positions.values()) - 1 if any(name in _references(entry) for entry in others) else position


def check_order(entries: Sequence[EnvEntry]) -> None:
    """Raise ManorError if a line refers to a later one. It would not get that value, as it does after `set`."""
    later = {entry.name for entry in entries}
    for entry in entries:
        later.discard(entry.name)
        if names := sorted(_references(entry) & later):
            problem = f"{entry.name} refers to {names[0]}, which is set only further down"
            raise ManorError(f"{entry.file}: {problem}; move {names[0]} above it")


def read_values(entries: Sequence[EnvEntry], outer: dict[str, str]) -> dict[str, str]:
    """Return the variables of an env file, whose references may also be to the `outer` ones."""
    first = entries[0]
    text = join_file(entries).decode(errors="replace")
    return parse_env(text, first.file, outer, Diagnostics(), raw=first.kind == "raw-env")
