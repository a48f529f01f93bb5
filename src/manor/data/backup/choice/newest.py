"""Find a volume's newest backup across clusters, generations and wrong clocks, and name what is passed over."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from manor.data.backup.history import THIS_CLUSTER, UnclearChoice, age_order, format_time, short_id
from manor.data.backup.model import RECOVERY_WITHIN_MS, choose_snapshot, rival_clusters
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup, is_future
from manor.model.volumes.pin import VolumePin


@dataclass(frozen=True, slots=True)
class Choice:
    snapshot: BackupSnapshot | None
    warnings: Sequence[str] = ()
    # A hazard needs the user's consent, as in `RestorePlan`.
    hazards: Sequence[str] = ()


def find_newest(
    candidates: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, at: int | None, now: int
) -> Choice:
    """Return the newest of these traced backups, or the newest up to `at`. Raises UnclearChoice."""
    traced = [snapshot for snapshot in candidates if not snapshot.is_spare]
    valid = [snapshot for snapshot in traced if not snapshot.stale]
    until = max((snapshot.time for snapshot in traced), default=0) if at is None else at
    source = _choose_cluster(valid, cluster, until, now)
    earlier = [snapshot for snapshot in valid if snapshot.cluster == source and snapshot.time <= until]
    chosen = max(earlier, key=age_order, default=None)
    if chosen is not None and at is None:
        _refuse_recreated(earlier, chosen, now)
        _refuse_unordered(earlier, chosen, now)
    after = 0 if chosen is None else chosen.time
    passed_over = [snapshot for snapshot in traced if after < snapshot.time <= until]
    newest = {(snapshot.cluster, snapshot.stale): snapshot for snapshot in sorted(passed_over, key=age_order)}
    warnings = [
        _describe_passed_over(snapshot, cluster)
        for snapshot in newest.values()
        if snapshot.stale or snapshot.cluster != source
    ]
    if chosen is not None and pin is not None and source == cluster and pin.id not in ("", chosen.volume_id):
        warnings.append(f"this backup is from before {chosen.volume} was deleted and created again")
    hazards = []
    if chosen is not None and at is None and source == cluster:
        hazards += _describe_previous_cluster(valid, chosen, pin, now)
    if chosen is not None and chosen.is_misdated(now):
        # The order proves which backup is the newest, but not which one has a given time.
        by_order = f"{_describe_date(chosen)}; it is chosen by the order in which the backups were taken"
        (warnings if at is None else hazards).append(by_order)
    elif chosen is not None and at is not None:
        hazards += _describe_undated(valid, chosen, now) or _describe_set_back(valid, chosen, now)
    return Choice(chosen, warnings, hazards)


def _describe_date(snapshot: BackupSnapshot) -> str:
    date = f"{short_id(snapshot)} of {snapshot.volume} is dated {format_time(snapshot.recorded_time)}"
    return f"{date}, so the clock of {snapshot.node} was wrong, or that of this computer is"


def _describe_undated(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> list[str]:
    """Return a hazard if the backup after the chosen one may be from before the requested time too."""
    later = (other for other in snapshots if other.cluster == chosen.cluster and age_order(other) > age_order(chosen))
    following = min(later, key=age_order, default=None)
    if following is None or not following.is_misdated(now):
        return []
    return [f"{_describe_date(following)}; it is the next backup, and `--snapshot {short_id(following)}` uses it"]


def _describe_set_back(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> list[str]:
    """Return a hazard if the chosen backup is dated before something that preceded it, which may have been right."""
    series = chosen.cluster, chosen.generation, chosen.is_continuous
    own = (other for other in snapshots if (other.cluster, other.generation, other.is_continuous) == series)
    preceding = [chosen.generation, *(other.recorded_time for other in own if other.sequence < chosen.sequence)]
    latest = max((time for time in preceding if not is_future(time, now)), default=0)
    if not is_future(latest, chosen.time):
        return []
    return [
        f"a clock was set back from {format_time(latest)} before {chosen.node} took {short_id(chosen)} of"
        f" {chosen.volume}, so that may be from after the requested time; see `manor backup list`"
    ]


def _refuse_unordered(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> None:
    """Raise UnclearChoice if only a date in the future makes the chosen backup the newest."""
    if not is_future(chosen.time, now):
        return
    dated = [other for other in snapshots if other.generation == chosen.generation and not is_future(other.time, now)]
    rival = max(dated, key=age_order, default=None)
    if rival is not None and (
        not chosen.sequence or isinstance(rival, StoredBackup) or rival.is_continuous != chosen.is_continuous
    ):
        raise UnclearChoice(
            f"{_describe_date(chosen)}, and {short_id(rival)} of {format_time(rival.time)} may be newer;"
            " choose one with --snapshot"
        )


def _describe_previous_cluster(
    snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, pin: VolumePin | None, now: int
) -> list[str]:
    """Return a hazard that names another cluster's recent last backup, unless the volume was restored from that.

    The time of that restore cannot tell: the backup may have been uploading during a rehearsal's restore.
    """
    others = [snapshot for snapshot in snapshots if snapshot.cluster != chosen.cluster]
    last = max(others, key=lambda snapshot: snapshot.time, default=None)
    if last is None or last.time > chosen.time or now - last.time >= RECOVERY_WITHIN_MS:
        return []
    if pin is not None and pin.fill is not None and pin.fill.backup_time >= last.time:
        return []
    return [
        f"{short_id(chosen)} is this cluster's own backup of {chosen.volume}; if you are moving from another cluster,"
        f" `--from-cluster {last.cluster[:8]}` uses that cluster's last one, of {format_time(last.time)},"
        f" and otherwise add `--from-cluster {THIS_CLUSTER}`"
    ]


def _describe_passed_over(snapshot: BackupSnapshot, cluster: str) -> str:
    if snapshot.stale:
        origin, flag = f"the stale copy on {snapshot.node}", f"--snapshot {short_id(snapshot)}"
    elif snapshot.cluster == cluster:
        origin, flag = "this cluster, in which it is new,", f"--from-cluster {THIS_CLUSTER}"
    else:
        origin, flag = "another cluster", f"--from-cluster {snapshot.cluster[:8]}"
    return f"a newer backup of {snapshot.volume} from {origin} is passed over; `{flag}` uses it"


def _choose_cluster(snapshots: Sequence[BackupSnapshot], cluster: str, until: int, now: int) -> str | None:
    off_site = [snapshot for snapshot in snapshots if not isinstance(snapshot, StoredBackup)]
    if all(snapshot.cluster == cluster for snapshot in off_site):
        return cluster
    chosen = choose_snapshot(off_site, cluster, until, now)
    if chosen is None:
        return None
    rivals = rival_clusters(off_site, chosen, cluster) | _clusters_being_left(off_site, cluster, now)
    if rivals - {chosen.cluster}:
        names = sorted(THIS_CLUSTER if name == cluster else name[:8] for name in {*rivals, chosen.cluster})
        remedy = "see `manor backup list`, and choose one with --from-cluster"
        raise UnclearChoice(f"{chosen.volume} was backed up by the clusters {', '.join(names)}; {remedy}")
    return chosen.cluster


def _clusters_being_left(snapshots: Sequence[BackupSnapshot], cluster: str, now: int) -> set[str]:
    """Return the clusters that went on backing up after a young one got the volume, as in a migration."""
    own = [snapshot for snapshot in snapshots if snapshot.cluster == cluster]
    since = min((snapshot.since for snapshot in own), default=0)
    if not own or now - since >= RECOVERY_WITHIN_MS:
        return set()
    filled_at = max([since, *(snapshot.generation for snapshot in own if snapshot.restored)])
    later = [snapshot for snapshot in snapshots if snapshot.cluster != cluster and snapshot.time > filled_at]
    return {snapshot.cluster for snapshot in later if snapshot.since < since or not snapshot.restored}


def _refuse_recreated(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> None:
    """Raise UnclearChoice if the chosen backup is of a volume that recently began empty, as after `down -v`."""
    present = [snapshot for snapshot in snapshots if snapshot.volume_id == chosen.volume_id]
    earlier = [snapshot for snapshot in snapshots if snapshot.volume_id != chosen.volume_id]
    if not chosen.volume_id or not earlier or any(snapshot.restored for snapshot in present):
        return
    created_at = min(min(snapshot.generation or snapshot.time, snapshot.time) for snapshot in present)
    if now - created_at < RECOVERY_WITHIN_MS:
        before = format_time(max(created_at - 1000, *(snapshot.time for snapshot in earlier)))
        raise UnclearChoice(
            f"{chosen.volume} was deleted and created again; "
            f"`--at {before}` restores the earlier volume, and `--at now` the present one"
        )
