"""Interpreter setup to run before a program starts threads."""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
from typing import Final

import msgspec

SHORT_TURN_S: Final = 0.0005


def shorten_gil_interval() -> None:
    """Shorten the GIL switch interval. By default a thread may wait 5 ms after each system call."""
    sys.setswitchinterval(SHORT_TURN_S)


def grow_descriptor_table(size: int) -> None:
    """Make room for descriptors. Once there are threads, each doubling stalls them for an RCU grace period."""
    with contextlib.suppress(OSError):  # above RLIMIT_NOFILE
        os.close(fcntl.fcntl(2, fcntl.F_DUPFD_CLOEXEC, size - 1))


def preload_msgspec_types() -> None:
    """Build msgspec's type information for all structs defined so far.

    msgspec does this at the first decode, and two threads doing so for one type crash the process.
    """
    left: list[type[msgspec.Struct]] = [msgspec.Struct]
    while left:
        left += (found := left.pop().__subclasses__())
        for kind in found:
            with contextlib.suppress(TypeError, NameError):  # one that is never decoded, or only with a parameter
                msgspec.json.Decoder(kind)
