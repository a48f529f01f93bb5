"""Start a thread, and prepare the interpreter for that."""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import threading
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

SHORT_TURN_S: Final = 0.0005

_T = TypeVar("_T")


def call_in_background(function: Callable[[], _T]) -> Callable[[], _T]:
    """Start a call, and return a function that waits for its result or error. Unlike a pool, it delays no exit."""
    results: list[_T] = []
    errors: list[Exception] = []

    def call() -> None:
        try:
            results.append(function())
        except Exception as error:
            errors.append(error)

    def wait() -> _T:
        thread.join()
        if errors:
            raise errors[0]
        return results[0]

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    return wait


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
