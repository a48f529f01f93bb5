"""What each kind of backup offers to the choice.

| Kind | Offers |
|---|---|
| stored file, snapshot, spare, increment | itself; the last one of plain files, also the changes up to the moment |
| stream | its best base, with the WAL up to the moment |
| restore point | what the others offer at its moment |

`history.trace` marks the stale ones. They and the spares are restored only by their id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from manor.data.backup import history
from manor.data.backup.continuous import moments
from manor.data.backup.continuous.model import Listing
from manor.data.backup.model import PublishedPoint
from manor.data.backup.sets import FILES
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles, LaterFiles, ReplayedBase
from manor.model.volumes.pin import RestorePoint, VolumePin

# A stream's node notes this long before the leader, at most, that a server has stopped.
_STOP_SEEN_WITHIN_MS: Final = 3_000


def continuous_candidates(listing: Listing, at: int | None, pins: Mapping[str, VolumePin]) -> list[BackupSnapshot]:
    """Return the increments, and each stream as a backup of the moment."""
    arrivals = {key: pin.arrivals for key, pin in pins.items()}
    reached = [_through_pause(snapshot, at, pins.get(snapshot.volume)) for snapshot in moments.candidates(listing, at)]
    return [*reached, *moments.before_departures(listing, at, arrivals)]


def _through_pause(snapshot: BackupSnapshot, at: int | None, pin: VolumePin | None) -> BackupSnapshot:
    """Extend a stream to a moment in the pause before a swap. It ends when its server stops, and so lacks nothing."""
    if at is None or pin is None or not isinstance(snapshot, ReplayedBase) or snapshot.volume_id != pin.id:
        return snapshot
    if any(kept.stopped_at - _STOP_SEEN_WITHIN_MS <= snapshot.time < at < kept.generation for kept in pin.kept):
        return replace(snapshot, time=at, replay=replace(snapshot.replay, moment=at))
    return snapshot


@dataclass(frozen=True, kw_only=True)
class VolumeBackups:
    """What is known of one volume name."""

    # These are the snapshots that the request may use, including its `continuous_candidates`.
    snapshots: Sequence[BackupSnapshot]
    continuous: Listing
    points: Sequence[PublishedPoint]
    cluster: str
    # The pin and `is_live` describe the volume in `cluster`.
    pin: VolumePin | None
    is_live: bool
    # A volume is current if it has not changed since its last increment.
    is_current: bool
    now: int
    # The nodes have uploaded everything that they had at this time.
    asked_at: int

    @cached_property
    def _traced(self) -> list[BackupSnapshot]:
        return history.trace(self.snapshots, self.cluster, self.pin, self.now)

    def offer(self, at: int | None) -> list[BackupSnapshot]:
        """Return the candidates for a moment, or for the latest state."""
        return self._completed(self._traced, at)

    def offer_point(self, point: RestorePoint, cluster: str) -> list[BackupSnapshot]:
        """Return the candidates among which is the one that an earlier restore has used, from `cluster`'s backups."""
        replays = [one for one in moments.candidates(self.continuous, point.backup_ts) if isinstance(one, ReplayedBase)]
        traced = history.trace([*self.snapshots, *replays], self.cluster, self.pin, self.now)
        return traced + self._completed([one for one in traced if one.cluster == cluster], point.backup_ts)

    def later_than(self, chosen: BackupSnapshot, at: int) -> list[BackupSnapshot]:
        """Return the usable backups of the same volume after a moment, oldest first."""
        own = [one for one in self._traced if (one.cluster, one.volume_id) == (chosen.cluster, chosen.volume_id)]
        later = (one for one in own if one.time > at and not one.stale and not one.is_spare)
        return sorted(later, key=lambda one: (one.time, one.sequence))

    def _completed(self, traced: list[BackupSnapshot], at: int | None) -> list[BackupSnapshot]:
        """Bring each cluster's last backup before a moment up to that."""
        if at is None:
            return traced
        earlier = (one for one in traced if one.time <= at and not one.stale and not one.is_spare)
        last = {one.cluster: one for one in sorted(earlier, key=history.age_order)}
        return [self._with_later_files(one, at) if one is last.get(one.cluster) else one for one in traced]

    def _with_later_files(self, snapshot: BackupSnapshot, at: int) -> BackupSnapshot:
        return with_later_files(snapshot, self.later_than(snapshot, at), at, is_current=self.is_current)


def with_later_files(
    chosen: BackupSnapshot, later: Sequence[BackupSnapshot], at: int, *, is_current: bool = False
) -> BackupSnapshot:
    """Return a backup of files, completed up to `at` from the next one if increments cover that time.

    `is_current`: the volume has not changed since its last increment.
    """
    continuing = [snapshot for snapshot in later if snapshot.continues(chosen)]
    if not continuing:
        return chosen
    following, *afterwards = continuing
    is_plain = chosen.method == following.method == FILES or (chosen.has_plain_files and following.has_plain_files)
    if not is_plain or not (chosen.is_continuous or following.is_continuous):
        return chosen
    witnesses = [snapshot.id for snapshot in afterwards if snapshot.method == FILES or snapshot.has_plain_files]
    if is_current and following.is_continuous and not afterwards:
        witnesses.append(following.id)
    witness = next(iter(witnesses), "")
    later_files = LaterFiles(snapshot=following.id, moment=at, snapshot_time=following.time, witness=witness)
    return CompletedFiles(
        **chosen.facts(), later_files=later_files, is_continuous=chosen.is_continuous, set_id=chosen.in_set
    )
