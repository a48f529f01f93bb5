"""The states that one client has given a volume, and when. No I/O. Times are ms since 1970.

A state maps names to values. The client sends one operation at a time, so its states form one sequence. A restore
appends the state that it has produced, so a moment belongs to the history that was live then.
"""

from dataclasses import dataclass
from itertools import pairwise
from math import inf

_SILENCE_MAX_MS = 1000  # between two acknowledgements of a site that counts as up


@dataclass(slots=True)
class Version:
    """A state that came about at some time from `sent` to `acknowledged`."""

    state: dict
    sent: int
    acknowledged: float = inf
    origin: str = "write"  # or what the client read: after a `reconnect`, or a `restore`


class Ledger:
    def __init__(self):
        self.versions = []
        self._pending = []  # of the operation that is in flight, or was when the connection broke

    @property
    def state(self):
        return self.versions[-1].state

    def send(self, steps, now):
        """Record an operation. Each step maps names to values, or to None for a deletion; the last is its result."""
        for step in steps:
            state = {name: value for name, value in (self.state | step).items() if value is not None}
            self._pending.append(Version(state, now))
            self.versions.append(self._pending[-1])

    def acknowledge(self, now):
        for version in self._pending:
            version.acknowledged = now
        self._pending = []

    def observe(self, state, now):
        """Record what the client has read. Return how that differs from what it has written, if it does."""
        possible = [version.state for version in self.versions[-1 - len(self._pending) :]]
        self.acknowledge(now)
        self.versions.append(Version(state, now, now, "reconnect"))
        return describe_difference(state, possible[0]) if possible and state not in possible else ""

    def begin_history(self, state, now):
        """Record the result of a restore, which has replaced the volume since the client's last operation."""
        since = self.versions[-1].sent
        self.acknowledge(now)
        self.versions.append(Version(state, since, now, "restore"))

    def states(self, since, until):
        """Return the states that the volume may have had at some time in this range."""
        ends = [*(version.acknowledged for version in self.versions[1:]), inf]
        timed = zip(self.versions, ends, strict=True)
        return [version.state for version, end in timed if version.sent <= until and since <= end]

    def changed_after(self, moment):
        """Return the names that may have changed between a moment and the end of its history."""
        names = set()
        for before, after in pairwise(self.versions):
            if after.origin == "restore" and after.sent > moment:
                break
            if after.acknowledged >= moment:
                names.update(name for name, _ in before.state.items() ^ after.state.items())
        return names

    def end_of_history(self, moment):
        ends = (one.acknowledged for one in self.versions if one.origin == "restore" and one.sent > moment)
        return next(ends, inf)

    def uptimes(self, since):
        """Return the ranges between two acknowledgements on one connection, from this time on."""
        return [
            (first.acknowledged, second.acknowledged)
            for (first, second), (_, third) in pairwise(pairwise(self.versions))
            if first.origin == second.origin == third.origin == "write"
            and since <= first.acknowledged < second.acknowledged <= first.acknowledged + _SILENCE_MAX_MS
        ]


def describe_difference(found, expected):
    names = sorted({name for name, _ in found.items() ^ expected.items()})
    return "; ".join(f"{name!a} is {found.get(name)!a}, not {expected.get(name)!a}" for name in names[:4])
