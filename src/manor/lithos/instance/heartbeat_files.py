"""The age of the files that `file` probes watch, on the boot clock. No I/O."""

from __future__ import annotations

from typing import NamedTuple


class _Sighting(NamedTuple):
    mtime: float
    modified_at: float
    seen_at: float


class HeartbeatFiles:
    """Remembers each instance's last probe, so that a step of the wall clock neither fails nor passes the next."""

    def __init__(self) -> None:
        self._last: dict[str, _Sighting] = {}

    def age_s(self, instance: str, mtime: float, *, wall: float, now: float) -> float:
        """Return how long ago the file was modified. `mtime` and `wall` are Unix times, and `now` is the boot clock."""
        last = self._last.get(instance)
        age_s = max(0.0, wall - mtime)
        if last is not None and last.mtime == mtime:
            age_s = now - last.modified_at
        elif last is not None and age_s > now - last.seen_at:  # it has changed since then, so the clock has stepped
            age_s = 0.0
        self._last[instance] = _Sighting(mtime, now - age_s, now)
        return age_s
