"""The `files` index of a layer or image: one line for each path."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from manor.vagga.errors import PreparationError

_ESCAPED: Final = re.compile(r"[\s\\\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_NOT_NAMES: Final = frozenset({"", ".", ".."})


class Entry(NamedTuple):
    """One line of a `files` index. Times are in ns; `content` is a file's SHA-256 or a symlink's target.

    kind: f file, d directory, o opaque directory, l symlink, p FIFO, w whiteout.
    """

    kind: str
    mode: int
    owner: str
    size: int
    time: int
    content: str
    attributes: str

    def line(self, path: str) -> str:
        kind, mode, owner, size, time, content, attributes = self
        return f"{kind} {mode:04o} {owner} {size} {time} {_escaped(content)} {_escaped(attributes)} {_escaped(path)}\n"


def read_entries(file: Path) -> dict[str, Entry]:
    """Read the `files` index of a layer or image."""
    entries = {}
    with open(file, encoding="utf-8") as lines:
        for line in lines:
            kind, mode, owner, size, time, content, attributes, path = line.split()
            content, attributes, path = unescape(content), unescape(attributes), unescape(path)
            if path != "." and not _NOT_NAMES.isdisjoint(path.split("/")):  # path traversal
                raise PreparationError(f"{file} names `{path}`, which vagga never writes; remove it and build again")
            entries[path] = Entry(kind, int(mode, 8), owner, int(size), int(time), content, attributes)
    return entries


def _escaped(text: str) -> str:
    r"""Blanks, backslashes and what cannot be printed as \ooo, byte by byte; a lone `-` too, which means nothing."""
    if text == "-":
        return r"\055"
    if text.isprintable() and " " not in text and "\\" not in text:  # much quicker than the search
        return text or "-"
    return _ESCAPED.sub(lambda found: "".join(f"\\{byte:03o}" for byte in os.fsencode(found[0])), text)


def unescape(field: str) -> str:
    if field == "-":
        return ""
    if "\\" not in field:
        return field
    plain = re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), os.fsencode(field))
    return os.fsdecode(plain)
