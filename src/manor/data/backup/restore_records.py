"""What the cluster records about a restore: the backups that were picked, and their releases. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from manor.data.backup.choice.facts import ClusterFacts, RestorePlan, RestoreRequest
from manor.data.backup.snapshots import BackupSnapshot, ReplayedBase
from manor.model.views.events import Period
from manor.model.volumes.pin import VolumePin


def chosen_backups(plan: RestorePlan, request: RestoreRequest, facts: ClusterFacts) -> dict[str, int]:
    """Return the time of each backup that the operator has picked, now or in an earlier restore, by volume."""
    if request.target_of(request.name) != request.name:
        return {}
    is_picked = request.at is not None or request.snapshot is not None
    chosen = {}
    for step in plan.steps:
        if step.snapshot is not None:
            point = facts.restore_point(step.volume, step.snapshot)
            if is_picked or (point is not None and point.backup_ts == step.snapshot.point_time):
                chosen[step.volume] = step.snapshot.point_time
    return chosen


def restored_releases(plan: RestorePlan, facts: ClusterFacts) -> dict[str, str]:
    """Return the release that each volume's new content is from, or nothing if that is not known.

    The names of another project's or cluster's releases mean nothing here, even if they are equal.
    """
    releases = {}
    for step in plan.steps:
        snapshot = step.snapshot
        if snapshot is not None and (snapshot.volume, snapshot.cluster) == (step.volume, facts.id):
            releases[step.volume] = release_of(snapshot, facts.periods, facts.pins.get(step.volume))
        else:
            releases[step.volume] = ""
    return releases


def release_of(snapshot: BackupSnapshot, periods: Mapping[str, Sequence[Period]], pin: VolumePin | None) -> str:
    """Return the release whose migrations a replay's data has seen; nothing if an update was under way."""
    if not isinstance(snapshot, ReplayedBase):
        return snapshot.release
    running = [
        (version, period)
        for version, own in periods.items()
        for period in own
        if period.since <= snapshot.time and (period.until is None or snapshot.time < period.until)
    ]
    if len(running) != 1:
        return ""
    [(version, period)] = running
    if period.since > snapshot.replay.base_time:
        return version
    # A base that was taken during a migration names no release. Nor does one of loaded data.
    is_original = pin is not None and (pin.fill is None or pin.fill.generation > snapshot.generation)
    return snapshot.release or (version if is_original and not snapshot.restored else "")
