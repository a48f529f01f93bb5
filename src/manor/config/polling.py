"""Wait for something on this machine, with a deadline. Commands wait for a cluster with `deploy/client/wait.py`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")


def polls(within_s: float, every_s: float) -> Iterator[float]:
    """Yield the seconds waited so far before each attempt. The last attempt ends after the deadline."""
    began_at = time.monotonic()
    yield 0.0
    while time.monotonic() - began_at < within_s:
        time.sleep(every_s)
        yield time.monotonic() - began_at


def wait_for(condition: Callable[[], T], within_s: float, every_s: float) -> T | None:
    """Return the condition's first true result, or None at the deadline."""
    return next(filter(None, (condition() for _ in polls(within_s, every_s))), None)
