"""A clock for `manor.deploy.client.wait` on which waits take no time."""

import contextlib

import pytest

from manor.deploy.client import wait


class VirtualClock(wait.Clock):
    def __init__(self):
        self.time = 0.0
        self._alarms = []

    def now(self):
        return self.time

    def sleep(self, seconds):
        """Advance the time. A stand-in calls this too, for a request that blocks."""
        end = self.time + seconds
        while due := [alarm for alarm in self._alarms if alarm[0] <= end]:
            alarm = min(due, key=lambda alarm: alarm[0])
            self._alarms.remove(alarm)
            self.time = max(self.time, alarm[0])
            alarm[1]()
        self.time = end

    @contextlib.contextmanager
    def alarm(self, after_s, ring):
        alarm = (self.time + after_s, ring)
        self._alarms.append(alarm)
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):
                self._alarms.remove(alarm)

    def at(self, moment, event):
        """Call `event` when the time gets there."""
        self._alarms.append((moment, event))


@pytest.fixture
def virtual_clock(monkeypatch):
    clock = VirtualClock()
    monkeypatch.setattr(wait, "clock", clock)
    return clock
