"""The `files` index of a layer or image: one line for each path.

A file that keeps the time it had in the checkout has one more nanosecond than a whole second. That time is no part of
an identity, or each checkout would give another image. As in Docker's cache, equal content keeps its first time.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
from pathlib import Path
from typing import Final, NamedTuple

from manor.vagga.errors import PreparationError

_ESCAPED: Final = r"[\s\\\x00-\x1f\x7f-\x9f\ud800-\udfff]"
_NOT_NAMES: Final = frozenset({"", ".", ".."})
_CHECKOUT_TIME: Final = re.compile(r"(?m)^(f \d+ \S+ \d+) \d+000000001 ")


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


def checkout_time(status: os.stat_result) -> int:
    """Return the time, in ns, with which a file of the project is stored."""
    return max(status.st_mtime_ns // 10**9, 1) * 10**9 + 1


def is_checkout_time(status: os.stat_result) -> bool:
    return status.st_mtime_ns == checkout_time(status) and stat.S_ISREG(status.st_mode)


def identity_of(index: str) -> str:
    """Return the digest of an index, without the times of the checkout."""
    return hashlib.sha256(_CHECKOUT_TIME.sub(r"\1 - ", index).encode()).hexdigest()


def read_entries(file: Path, prefix: str = "") -> dict[str, Entry]:
    """Read the `files` index of a layer or image, or only its paths with a prefix."""
    entries = {}
    start = f" {_escaped(prefix)}" if prefix else ""
    with open(file, encoding="utf-8") as lines:
        for line in (line for line in lines if start in line):
            kind, mode, owner, size, time, content, attributes, path = line.split()
            content, attributes, path = unescape(content), unescape(attributes), unescape(path)
            if path != "." and not _NOT_NAMES.isdisjoint(path.split("/")):  # path traversal
                raise PreparationError(f"{file} names `{path}`, which vagga never writes; remove it and build again")
            if path.startswith(prefix):
                entries[path] = Entry(kind, int(mode, 8), owner, int(size), int(time), content, attributes)
    return entries


def _escaped(text: str) -> str:
    r"""Blanks, backslashes and what cannot be printed as \ooo, byte by byte; a lone `-` too, which means nothing."""
    if text == "-":
        return r"\055"
    if text.isprintable() and " " not in text and "\\" not in text:  # much quicker than the search
        return text or "-"
    return re.sub(_ESCAPED, lambda found: "".join(f"\\{byte:03o}" for byte in os.fsencode(found[0])), text)


def unescape(field: str) -> str:
    if field == "-":
        return ""
    if "\\" not in field:
        return field
    plain = re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), os.fsencode(field))
    return os.fsdecode(plain)
