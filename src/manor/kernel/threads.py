"""What a program does before its first thread."""

from __future__ import annotations

import contextlib
import sys
from typing import Final

import msgspec

SHORT_TURN_S: Final = 0.0005


def take_short_turns() -> None:
    """For threads that make many system calls: after each they wait for their turn, by default up to 5 ms."""
    sys.setswitchinterval(SHORT_TURN_S)


def preload_msgspec_types() -> None:
    """Let msgspec look at all structs that are defined.

    It does so when a type is first decoded. Two threads that begin with the same type at the same moment crash the
    process: the second one finds what the first has half done.
    """
    left: list[type[msgspec.Struct]] = [msgspec.Struct]
    while left:
        left += (found := left.pop().__subclasses__())
        for kind in found:
            with contextlib.suppress(TypeError, NameError):  # one that is never decoded, or only with a parameter
                msgspec.json.Decoder(kind)
