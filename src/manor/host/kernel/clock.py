"""Steps of the wall clock, which show as a change of its offset from the boot clock.

Durations use a monotonic clock. Whatever has to keep wall-clock times moves them along with each step, and takes a
time from the future as the present:

- Deadlines, leases, drains and metric samples keep their remaining time. `verwalter/scheduler/clock_steps.py` moves
  every time in the scheduler's state whose name ends in `_ts`. A generation is no time, and stays.
- A cron job runs at most once for the time that was skipped.
- Deletion by age counts a step forward only after a day. Off-site backups are ordered without the clock.
- Commands take the cluster's time from the `Date` of a response.
- Signed requests are refused beyond 60 s of skew. The leader and its followers sign with each other's time, so
  schedules and reports get through; forwarded requests, cantal's queries and transfers do not.

A process cannot see a step from before its start, so a boot with a clock that is ahead looks like downtime.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

STEP_MIN_MS: Final = 5_000  # smaller ones add up, and are waited out
_SETTLES_WITHIN_S: Final = 86_400.0


def _boot_s() -> float:
    # The client imports this on macOS too, whose monotonic clock also counts sleep.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def wall_offset_s() -> float:
    """Return what to add to the boot clock to get Unix time."""
    return time.time() - _boot_s()


class ClockSteps:
    """Detects the steps of the wall clock since it was created."""

    def __init__(self) -> None:
        self._offset_s = wall_offset_s()

    def take(self) -> int:
        """Return by how many ms the clock has stepped since the last step, usually 0.

        It counts whole seconds, so that a step and its correction cancel out exactly.
        """
        step_ms = 1000 * round(wall_offset_s() - self._offset_s)
        if abs(step_ms) < STEP_MIN_MS:
            return 0
        self._offset_s += step_ms / 1000
        return step_ms


class _SettledClock:
    def __init__(self) -> None:
        self._offset_s = wall_offset_s()
        self._ahead_since: float | None = None

    def time(self) -> float:
        boot_s, offset_s = _boot_s(), wall_offset_s()
        if offset_s - self._offset_s >= STEP_MIN_MS / 1000:
            self._ahead_since = self._ahead_since or boot_s
            if boot_s - self._ahead_since < _SETTLES_WITHIN_S:
                return boot_s + self._offset_s
        self._offset_s, self._ahead_since = offset_s, None
        return boot_s + offset_s


_settled = _SettledClock()


def settled_time() -> float:
    """Return Unix time for deleting by age. A step forward counts only once it has lasted for a day."""
    return _settled.time()


def newest_first(paths: Iterable[Path]) -> list[Path]:
    """Sort files whose names begin with `MS-`. Those from the future were written before a correction, and go last."""
    limit = f"{int(time.time() * 1000) + STEP_MIN_MS:013d}"
    return sorted(paths, key=lambda path: (path.name < limit, path.name), reverse=True)
