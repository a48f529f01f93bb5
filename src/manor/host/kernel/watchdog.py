"""Undo something also if this process is killed."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def undoing(undo: Callable[[], None], within_s: float | None = None) -> Iterator[None]:
    """Call `undo` after the block. A child calls it if this process dies, or hangs for `within_s`."""
    reader, writer = os.pipe()
    if (watchdog := os.fork()) == 0:
        try:
            os.close(writer)
            os.setsid()
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            select.select([reader], [], [], within_s)
            undo()
        finally:
            os._exit(0)
    os.close(reader)
    try:
        yield
    finally:
        try:
            undo()
        finally:
            os.close(writer)
            os.waitpid(watchdog, 0)
