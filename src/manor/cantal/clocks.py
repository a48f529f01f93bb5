"""Clocks and the scan schedule.

Scans (ticks) are due at multiples of the interval on the wall clock, and their timestamps strictly increase. A wall
clock step is detected as a jump in its offset from the boot clock.
"""

from __future__ import annotations

import math
import threading
import time
from typing import Final, Protocol


class Clocks(Protocol):
    """The collector's time source; replaced in tests."""

    def wall_ms(self) -> int: ...

    def boot_ms(self) -> int:
        """Monotonic time since boot, including suspend."""
        ...

    def wait(self, until: threading.Event, ms: int) -> bool:
        """Wait for the event; return False on timeout."""
        ...


class RealClocks:
    """The system clocks."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def boot_ms(self) -> int:
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000

    def wait(self, until: threading.Event, ms: int) -> bool:
        return until.wait(ms / 1000)


# A larger change between two checks is a step, because adjtimex slews only 0.5 ms per second.
DRIFT_MS: Final = 250
# After a step back of at most this, ticks wait until the time has caught up.
WAITED_OUT_MS: Final = 10_000


class TickClock:
    """Schedules a collector's ticks. Times are in ms, and 0 means none. `skipped` counts those that slow scans miss."""

    def __init__(self, interval_ms: int, last_tick: int = 0) -> None:
        self.interval_ms = interval_ms
        self.last_tick = last_tick
        self.skipped = 0
        self._wall_minus_boot: int | None = None
        self._begun = False
        self._first_tick = 0

    def observe(self, wall: int, boot: int) -> int:
        """Detect a wall clock step and return the amount by which to shift stored timestamps, usually 0.

        Small steps shift nothing: a backward one delays the next tick, a forward one leaves a gap.
        """
        difference = wall - boot
        step = 0 if self._wall_minus_boot is None else difference - self._wall_minus_boot
        self._wall_minus_boot = difference
        if abs(step) <= max(DRIFT_MS, WAITED_OUT_MS):
            return 0
        self._first_tick = 0
        if self.last_tick:
            self.last_tick += step
        return step

    def due(self, wall: int) -> int:
        """Return when the next scan is due: a multiple of the interval, possibly already past."""
        earliest = (self.last_tick // self.interval_ms + 1) * self.interval_ms
        if not self._begun:
            self._first_tick = self._first_tick or math.ceil(wall / self.interval_ms) * self.interval_ms
            return max(earliest, self._first_tick)
        return max(earliest, wall // self.interval_ms * self.interval_ms)

    def started(self, tick: int) -> None:
        """Record the start of a scan."""
        if self._begun:
            self.skipped += max(0, (tick - self.last_tick) // self.interval_ms - 1)
        self._begun = True
        self.last_tick = tick
