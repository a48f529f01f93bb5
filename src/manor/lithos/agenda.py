"""Tracks which instances the supervisor has to examine, so that an event costs the same with 10 or 10,000 of them."""

from __future__ import annotations

import heapq
from collections.abc import Iterable


class Agenda:
    """The instances that the supervisor has to examine.

    An instance is due when it has changed, its deadline has passed, or an entry that it waits for is released.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self._changed = dict.fromkeys(names)  # an ordered set
        self._deadlines: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []  # may hold replaced deadlines
        self._waiters: dict[str, dict[str, None]] = {}

    def touch(self, name: str) -> None:
        self._changed[name] = None

    def set_deadline(self, name: str, moment: float | None) -> None:
        if moment is None:
            self._deadlines.pop(name, None)
        elif self._deadlines.get(name) != moment:
            self._deadlines[name] = moment
            heapq.heappush(self._heap, (moment, name))

    def wait_for(self, name: str, entry: str) -> None:
        self._waiters.setdefault(entry, {})[name] = None

    def release(self, entry: str) -> None:
        self._changed.update(self._waiters.pop(entry, {}))

    def next_deadline(self) -> float | None:
        while self._heap and self._deadlines.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take_due(self, now: float) -> list[str]:
        while (moment := self.next_deadline()) is not None and moment <= now:
            _, name = heapq.heappop(self._heap)
            del self._deadlines[name]
            self.touch(name)
        due, self._changed = self._changed, {}
        return list(due)
