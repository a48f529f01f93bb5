"""Track instances over time to detect crash loops and slow starts. Pure.

A single report cannot show a crash loop: between two crashes the instance may be `ready`. Each node marks its own
instances, so all views agree and a change of leader loses nothing. The leader also tracks them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, MutableMapping
from itertools import pairwise
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from manor.model.reports import Instance
from manor.model.responses import InstanceInfo
from manor.model.views.listings import with_report

LOOP_RESTARTS: Final = 3
LOOP_WINDOW_MS: Final = 600_000
STABLE_AFTER_MS: Final = 20_000
_AHEAD_MAX_MS: Final = 60_000


class Track(Struct, frozen=True):
    version: str
    restarts: int
    restarted_at: tuple[int, ...]  # the last LOOP_RESTARTS
    unready_since: int | None
    is_starting: bool = False

    @property
    def latest_at(self) -> int:
        return max((self.unready_since or 0, *self.restarted_at))

    @property
    def has_looped(self) -> bool:
        times = self.restarted_at
        return len(times) >= LOOP_RESTARTS and times[-1] - times[0] <= LOOP_WINDOW_MS

    def is_crash_looping(self, now: int) -> bool:
        """Return whether the instance is in a crash loop.

        A loop is over once the instance has run twice as long as it used to.
        """
        if not self.has_looped:
            return False
        times = self.restarted_at
        stable_at = times[-1] + max(STABLE_AFTER_MS, *(2 * (later - earlier) for earlier, later in pairwise(times)))
        is_still_down = not self.is_starting and self.unready_since is not None and self.unready_since < stable_at
        return now < stable_at or is_still_down


History = Mapping[tuple[str, str], Track]  # by node and instance name


def observe(history: History, instances: Iterable[InstanceInfo], now: int, scheduled_at: int) -> History:
    """Return the history after seeing `instances`, of a schedule made at `scheduled_at`."""
    tracks = {}
    for instance in instances:
        if instance.state == "unknown":
            continue
        since, before = instance.since or scheduled_at, history.get((instance.node, instance.name))
        if before is None or before.latest_at > now + _AHEAD_MAX_MS:  # the clock has been set back
            # When it restarted is unknown. That counts as just now, unless it has been running since.
            is_settled = instance.state != "failing" and now - since >= STABLE_AFTER_MS
            before = Track(instance.version, instance.restarts if is_settled else 0, (), None)
        elif before.version != instance.version or before.restarts > instance.restarts:
            before = Track(instance.version, instance.restarts, (), None)
        elif (
            before.restarts == instance.restarts
            and before.unready_since is None
            and instance.is_up
            and not instance.exited
        ):
            tracks[instance.node, instance.name] = before
            continue
        new = (since,) * min(LOOP_RESTARTS, instance.restarts - before.restarts)
        unready_since = None if instance.is_up else before.unready_since or since
        is_loop_over = before.has_looped and not before.is_crash_looping(since)
        earlier = () if is_loop_over else before.restarted_at  # one more crash does not revive a loop
        times = () if instance.exited else (*earlier, *new)[-LOOP_RESTARTS:]
        tracks[instance.node, instance.name] = Track(
            instance.version, instance.restarts, times, unready_since, instance.state == "starting"
        )
    return tracks


def mark_crash_loops(history: History, reported: MutableMapping[str, Instance], now: int) -> History:
    """Replace those of a node's own instances that are in a crash loop by marked ones, and return the new history."""
    restarted = []
    for name, instance in reported.items():
        if instance.restarts:
            info = InstanceInfo(
                name=name, role="", daemon="", process="", version=instance.image, node="", state="unknown"
            )
            restarted.append(with_report(info, instance))
    history = observe(history, restarted, now, now)
    for (_, name), track in history.items():
        if track.is_crash_looping(now):
            reported[name] = replace(reported[name], crash_loop=True)
    return history
