"""Poll for a condition with a deadline."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from manor.config.errors import ManorError

POLL_S = 0.1
_PAUSE_PER_CPU_SECOND_S = 6
_PAUSE_MAX_S = 2.0
T = TypeVar("T")


class WaitTimeout(ManorError):
    """The deadline passed."""


def polls(within_s: float, every_s: float = POLL_S) -> Iterator[None]:
    """Yield once for each attempt, until the deadline has passed.

    An attempt that took much CPU time is followed by a longer pause, or polling would starve what it waits for.
    """
    deadline = time.monotonic() + within_s
    while True:
        cpu_before_s = _cpu_time_s()
        yield
        if time.monotonic() > deadline:
            return
        pause_s = (_cpu_time_s() - cpu_before_s) * _PAUSE_PER_CPU_SECOND_S
        time.sleep(max(every_s, min(pause_s, _PAUSE_MAX_S)))


def _cpu_time_s() -> float:
    times = os.times()
    return time.thread_time() + times.children_user + times.children_system


def wait_until(what: str, condition: Callable[[], T | bool | None], *, within_s: float) -> tuple[T, float]:
    """Poll until the condition returns a result.

    None, False, an empty collection and expected errors mean not yet. Zero and an empty string are results.

    Returns:
        the condition's result, and the seconds it took.
    """
    began = time.monotonic()
    last = "nothing"
    for _ in polls(within_s):
        try:
            result = condition()
        except (ManorError, OSError, ValueError, KeyError) as error:
            result, last = None, str(error) or type(error).__name__
        took_s = time.monotonic() - began
        is_empty = isinstance(result, list | tuple | set | frozenset | dict) and not result
        if result is not None and result is not False and not is_empty:
            return result, took_s  # type: ignore[return-value]
    raise WaitTimeout(f"{what}: not within {within_s:.0f} s; last error: {last}")
