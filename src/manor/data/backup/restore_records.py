"""What the cluster records about a restore: the backups that were picked, and their releases. No I/O."""

from __future__ import annotations

from manor.data.backup.choice.facts import ClusterFacts, RestorePlan, RestoreRequest
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles, ReplayedBase
from manor.model.views.events import sole_release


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
            releases[step.volume] = _release_of(snapshot, facts)
        else:
            releases[step.volume] = ""
    return releases


def _release_of(snapshot: BackupSnapshot, facts: ClusterFacts) -> str:
    """Return the release whose migrations a backup's data has seen; nothing if an update was under way.

    A snapshot names the release at its own time, but a continuous backup reaches a later moment.
    """
    if isinstance(snapshot, ReplayedBase):
        taken_at, moment = snapshot.replay.base_time, snapshot.time
    elif facts.is_unchanged_since(snapshot):
        taken_at, moment = snapshot.time, facts.now
    elif isinstance(snapshot, CompletedFiles) and not snapshot.has_plain_files:
        taken_at, moment = snapshot.time, snapshot.reaches
    else:
        return snapshot.release
    running = sole_release(facts.periods, moment)
    if running is None:
        return ""
    version, period = running
    # The release has come after the snapshot, or after the volume got this content, so it has migrated that.
    if period.since > taken_at or (snapshot.restored and 0 < snapshot.origin < period.since):
        return version
    # A base that was taken during a migration names no release. Nor does one of loaded data.
    pin = facts.pins.get(snapshot.volume)
    is_original = pin is not None and (pin.fill is None or pin.fill.generation > snapshot.generation)
    return snapshot.release or (version if is_original and not snapshot.restored else "")
