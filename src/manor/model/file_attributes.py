"""A file's mode and owner, and their text form `MODE UID:GID`."""

from __future__ import annotations

import re
from typing import Final

from msgspec import Struct

ID_MAX: Final = 65_535

_SYNTAX: Final = re.compile(rb"([0-7]{1,4}) ([0-9]{1,5}):([0-9]{1,5})")


class Attributes(Struct, frozen=True):
    """Permission bits, and the owner as the container sees it."""

    mode: int
    uid: int
    gid: int

    def __bytes__(self) -> bytes:
        return b"%o %d:%d" % (self.mode, self.uid, self.gid)

    @classmethod
    def parse(cls, text: bytes) -> Attributes:
        match = _SYNTAX.fullmatch(text)
        if match is None or max(int(match[2]), int(match[3])) > ID_MAX:
            raise ValueError(f"expected `MODE UID:GID`, with an octal mode and ids up to {ID_MAX}")
        return cls(int(match[1], 8), int(match[2]), int(match[3]))
