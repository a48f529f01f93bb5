"""Measure the CPU time of work that is spread over threads, to tell work that is slow from work that hangs."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

T = TypeVar("T")

WORKING_S: Final = 0.01  # CPU time that counts as progress

_current: Final = threading.local()


class CpuMeter:
    """The CPU clocks of the threads that are inside `run`."""

    def __init__(self) -> None:
        self._clocks: set[int] = set()

    def run(self, work: Callable[[], T]) -> T:
        """Call `work`, and measure the calling thread meanwhile."""
        clock = time.pthread_getcpuclockid(threading.get_ident())
        self._clocks.add(clock)
        _current.meter = self
        try:
            return work()
        finally:
            _current.meter = None
            self._clocks.discard(clock)

    def sample(self) -> dict[int, float]:
        times = {}
        for clock in self._clocks.copy():
            with contextlib.suppress(OSError):  # its thread has ended
                times[clock] = time.clock_gettime(clock)
        return times


def with_current_meter(work: Callable[[], T]) -> Callable[[], T]:
    """Wrap work for another thread, so that it counts for this thread's meter, if there is one."""
    meter: CpuMeter | None = getattr(_current, "meter", None)
    return work if meter is None else partial(meter.run, work)


def has_advanced(before: dict[int, float], after: dict[int, float]) -> bool:
    """Whether a thread has worked between two samples."""
    return any(after[clock] - before[clock] >= WORKING_S for clock in before.keys() & after.keys())
