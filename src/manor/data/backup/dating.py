"""Correct the times of backups that a wrong clock has dated. No I/O.

Off-site backups are numbered, so their order within a generation is known. The times that are trusted are the most that
agree with that order, and are not in the future. Any other backup gets the latest time at which it can have been taken,
so `--at` never gives data from after the requested time. From here on, times are in order.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from manor.data.backup.snapshots import CLOCK_TOLERANCE_MS, BackupSnapshot, ReplayedBase, StoredBackup, is_future


def correct_times(snapshots: Sequence[BackupSnapshot], now: int | None) -> list[BackupSnapshot]:
    """Return the backups of one volume name in the same order, with corrected times. `now` may be unknown."""
    generations: dict[tuple[str, str, int, bool], list[BackupSnapshot]] = defaultdict(list)
    for snapshot in snapshots:
        if not isinstance(snapshot, StoredBackup | ReplayedBase):
            generation = snapshot.cluster, snapshot.volume_id, snapshot.generation, snapshot.is_continuous
            generations[generation].append(snapshot)
    corrected = {}
    for members in generations.values():
        members.sort(key=lambda snapshot: (snapshot.sequence, snapshot.recorded_time))
        recorded = [snapshot.recorded_time for snapshot in members]
        # The start of their generation counts as one more backup, which comes first.
        times = _ordered_times([members[0].generation, *recorded], now)[1:]
        for snapshot, time in zip(members, times, strict=True):
            if time != snapshot.time:
                corrected[snapshot.id] = replace(snapshot, time=time, dated=snapshot.recorded_time)
    return [corrected.get(snapshot.id, snapshot) for snapshot in snapshots]


def _ordered_times(recorded: Sequence[int], now: int | None) -> list[int]:
    times = list(recorded)
    # A small step back, as NTP makes, is no reason to distrust a time.
    for index in range(1, len(times)):
        if 0 < times[index - 1] - times[index] <= CLOCK_TOLERANCE_MS:
            times[index] = times[index - 1]
    plausible = [index for index, time in enumerate(times) if now is None or not is_future(time, now)]
    trusted = _longest_ordered(times, plausible)
    last_trusted = max(trusted, default=-1)
    for index in reversed(range(last_trusted)):
        if index not in trusted:
            times[index] = times[index + 1]
    for index in range(last_trusted + 1, len(times)):
        times[index] = max(*times[max(index - 1, 0) : index + 1], now or 0)
    return times


def _longest_ordered(times: Sequence[int], indexes: Sequence[int]) -> set[int]:
    """Return as many of the indexes as possible whose times never fall. Among equally many, the later times win."""
    # For each length, this holds the best start of a run of that length.
    heads: list[int] = []
    following: dict[int, int | None] = {}
    for index in reversed(indexes):
        length = bisect_right(heads, -times[index], key=lambda head: -times[head])
        following[index] = heads[length - 1] if length else None
        heads[length : length + 1] = [index]
    found = set()
    member = heads[-1] if heads else None
    while member is not None:
        found.add(member)
        member = following[member]
    return found
