"""The parts of the choice that depend on a project's other volumes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from manor.data.backup import sets
from manor.data.backup.choice.candidates import continuous_candidates
from manor.data.backup.choice.facts import ClusterFacts, RestoreRequest, is_selected
from manor.data.backup.continuous.model import Listing
from manor.data.backup.history import THIS_CLUSTER, UnclearChoice, format_moment, format_time
from manor.data.backup.sets import FILES
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles, StoredBackup
from manor.deploy.client.tables import span_ms
from manor.model.volumes.node_copies import node_of_copy

_NEGLIGIBLE_MS: Final = 2000


def with_continuous_backups(request: RestoreRequest, facts: ClusterFacts) -> ClusterFacts:
    """Add the continuous backups that the request may use.

    Without a time, restoring a live volume undoes a mistake. Its continuous backup has that too, and so is left out.
    That of a deleted volume is used, whether or not another has its name by now.
    """
    is_picked = request.at is not None or request.snapshot is not None
    is_copy = request.target_of(request.name) != request.name
    # A dead node's own copy is left where it is, so its loss does not make this a recovery.
    pinned = [key for key in facts.pins if is_selected(key, request.name) and not node_of_copy(key)]
    is_anything_lost = any(facts.condition(key) == "lost" for key in pinned)
    backed_up = {snapshot.volume for snapshot in facts.snapshots}

    def is_usable(snapshot: BackupSnapshot) -> bool:
        if is_picked or is_anything_lost or (is_copy and snapshot.volume not in backed_up):
            return True
        if snapshot.cluster != facts.id or facts.condition(snapshot.volume) != "live":
            return True
        live_id = facts.pins[snapshot.volume].id
        return bool(snapshot.volume_id) and live_id not in ("", snapshot.volume_id)

    usable = filter(is_usable, continuous_candidates(facts.continuous, request.at, facts.pins))
    return replace(facts, snapshots=[*facts.snapshots, *usable])


def complete_chosen_sets(
    chosen: Mapping[str, BackupSnapshot | None], snapshots: Sequence[BackupSnapshot], at: int, facts: ClusterFacts
) -> dict[str, BackupSnapshot]:
    """Give the volumes of files the backups that were taken with the databases', if the time fell between them."""
    found = {key: snapshot for key, snapshot in chosen.items() if snapshot is not None}
    later = {
        key: facts.backups_of(snapshot.volume, snapshots).later_than(snapshot, at)
        for key, snapshot in found.items()
        if not isinstance(snapshot, CompletedFiles)
    }
    return sets.complete_sets(found, later)


def require_one_cluster(chosen: Sequence[BackupSnapshot], cluster: str) -> None:
    """Raise UnclearChoice if the chosen backups are of several clusters, whose volumes have different histories."""
    newest = max(chosen, key=lambda snapshot: snapshot.reaches, default=None)
    other = next((snapshot for snapshot in chosen if newest and snapshot.cluster != newest.cluster), None)
    if newest is None or other is None:
        return
    later, earlier = (THIS_CLUSTER if one.cluster == cluster else one.cluster[:8] for one in (newest, other))
    raise UnclearChoice(
        f"{newest.volume} would come from the cluster `{later}`, and {other.volume} from `{earlier}`, so their data"
        f" would not match; add `--from-cluster {later} --at {format_moment(newest.reaches)}` or"
        f" `--from-cluster {earlier}`, or name one volume"
    )


def compare_volumes(
    chosen: Sequence[BackupSnapshot], snapshots: Sequence[BackupSnapshot], request: RestoreRequest, facts: ClusterFacts
) -> list[str]:
    """Describe each way in which the chosen backups do not belong to one moment."""
    wanted = None if request.at is None or request.allow_earlier else min(request.at, facts.asked_at or facts.now)
    unchanged = [snapshot.id for snapshot in chosen if facts.is_unchanged_since(snapshot)]
    shortfalls = list(describe_shortfalls(chosen, facts.continuous, wanted, unchanged))
    if any(snapshot.in_set for snapshot in chosen):
        mix = sets.describe_mix(chosen)
    else:
        is_by_time = request.at is not None and not any(snapshot.is_continuous for snapshot in chosen)
        mix = _split_run(chosen, [other for other in snapshots if not other.is_continuous]) if is_by_time else None
    return shortfalls if mix is None else [*shortfalls, mix]


def _split_run(chosen: Sequence[BackupSnapshot], snapshots: Sequence[BackupSnapshot]) -> str | None:
    """Return a hazard if the chosen backups are from different runs.

    Volumes are backed up one after the other, so a time can fall between two backups that belong together.
    """
    latest = max((snapshot.time for snapshot in chosen), default=0)
    for own in chosen:
        same_volume = (other for other in snapshots if (other.volume, other.cluster) == (own.volume, own.cluster))
        times = (other.time for other in same_volume if not other.is_spare)
        following = min((time for time in times if time > latest), default=None)
        if following is not None and following - latest < latest - own.time:
            gap = span_ms(latest - own.time)
            return f"the backup of {own.volume} is {gap} older than another; `--at {format_time(following)}` is closer"
    return None


def describe_shortfalls(
    chosen: Sequence[BackupSnapshot], listing: Listing, wanted: int | None, unchanged: Collection[str]
) -> Iterator[str]:
    """Yield a hazard for each volume that falls short of the wanted time, or of a database that may refer to it.

    `unchanged` has the ids of the backups that are known to be current.
    """
    databases = [one for one in chosen if one.is_dump or not (one.method == FILES or isinstance(one, StoredBackup))]
    streamed = {piece.stream.volume for piece in listing.pieces}
    incremental = {increment.volume for increment in listing.increments}
    for snapshot in chosen:
        moment = snapshot.reaches
        if snapshot.id in unchanged:
            continue
        # Two backups that are not continuous are compared by their sets instead.
        comparable = (database for database in databases if database.is_continuous or snapshot.is_continuous)
        latest = max(comparable, key=lambda database: database.reaches, default=None)
        if snapshot.method == FILES and latest is not None and moment < latest.reaches:
            yield (
                f"{snapshot.volume} was last backed up at {format_time(moment)}, but {latest.volume} reaches"
                f" {format_time(latest.reaches)}, and may refer to what was written to it in between;"
                " `manor backup list` shows the moments that both have"
            )
        elif wanted is None or moment >= wanted - _NEGLIGIBLE_MS:
            continue
        elif snapshot.volume in streamed:
            yield (
                f"the continuous backup of {snapshot.volume} does not cover {format_time(wanted)}, so the writes after"
                f" {format_time(moment)} are missing; `manor backup list` shows what it covers"
            )
        elif snapshot.volume in incremental:
            yield (
                f"the last backup of {snapshot.volume} before {format_time(wanted)} is from {format_time(moment)},"
                f" so any writes in between are missing; `--at {format_moment(moment)}` asks for just that backup"
            )
