"""The backups of one volume name: which are of a stale copy, which one to restore, and which expire. No I/O.

- Within a cluster, a later generation is newer, and then a higher sequence number, whatever the nodes' clocks said.
- A node that is cut off goes on backing up. What it takes after its volume went elsewhere is stale: that is restored
  only by its id, and never takes another backup's place in retention.
- Restoring an earlier backup rejects those between it and the restore. They are restored only by their time or id.
- A spare is restored only by its id, and expires with the backup that follows it.
- Retention touches only the present volume id, and no generation that the node has not heard of.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from manor.backup.dating import correct_times
from manor.backup.model import RECOVERY_WITHIN_MS, STORED, BackupSnapshot, choose_snapshot, is_future, rival_clusters
from manor.config.errors import ManorError
from manor.volumes.pin import RestorePoint, VolumePin

THIS_CLUSTER: Final = "this"  # in place of its id
_PERIODS: Final = {"hourly": "%Y%j%H", "daily": "%Y%j", "weekly": "%G%V", "monthly": "%Y%m", "yearly": "%Y"}


class UnclearChoice(ManorError):
    """Only the operator can know what to restore. The message names the flag."""


@dataclass(frozen=True, slots=True)
class Choice:
    snapshot: BackupSnapshot | None
    warnings: Sequence[str] = ()


def format_time(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def format_moment(ms: int) -> str:
    """Return the text that `--at` reads as exactly this moment."""
    return f"{format_time(ms).removesuffix('Z')}{format_fraction(ms)}Z"


def format_fraction(ms: int) -> str:
    """Return what follows the seconds of a moment. Without a fraction, a time means the end of its second."""
    return "" if ms % 1000 == 999 else f".{ms % 1000:03}"


def short_id(snapshot: BackupSnapshot) -> str:
    return snapshot.id if snapshot.method == STORED else snapshot.id[:8]


def _age_order(snapshot: BackupSnapshot) -> tuple[int, int, int]:
    return snapshot.generation, snapshot.time, snapshot.sequence


def trace(
    snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, now: int | None = None
) -> list[BackupSnapshot]:
    """Correct wrong times, mark the stale ones, and fill in the generation where it was not recorded.

    `pin` is that of `cluster`.
    """
    snapshots = correct_times(snapshots, now)
    owners: dict[str, dict[int, str]] = {snapshot.cluster: {} for snapshot in snapshots}
    # A generation is named by the time at which it began, unless a leader's clock was ahead.
    began: dict[int, int] = {}
    for snapshot in snapshots:
        if snapshot.generation:
            owners[snapshot.cluster][snapshot.generation] = snapshot.node
            if now is not None and is_future(snapshot.generation, now):
                began[snapshot.generation] = min(snapshot.time, began.get(snapshot.generation, snapshot.generation))
    if pin is not None:
        owners.setdefault(cluster, {})[pin.generation] = pin.host
        owners[cluster] |= {arrival.generation: arrival.host for arrival in pin.arrivals}
    return [
        _trace(snapshot, owners[snapshot.cluster], began, pin if snapshot.cluster == cluster else None)
        for snapshot in snapshots
    ]


def _trace(
    snapshot: BackupSnapshot, owners: Mapping[int, str], began: Mapping[int, int], pin: VolumePin | None
) -> BackupSnapshot:
    in_force = max(
        (generation for generation in owners if began.get(generation, generation) <= snapshot.time), default=0
    )
    if snapshot.generation:
        return replace(snapshot, stale=in_force > snapshot.generation and owners[in_force] != snapshot.node)
    if pin is not None and not snapshot.volume_id and snapshot.time >= pin.created_ts:
        snapshot = replace(snapshot, volume_id=pin.id)
    if pin is not None and snapshot.method != STORED and snapshot.node != pin.host:
        arrived_at = pin.arrivals[-1].generation if pin.arrivals else pin.generation
        if snapshot.time >= arrived_at:
            return replace(snapshot, stale=True)
    return replace(snapshot, generation=in_force)


def choose(
    snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, at: int | None, now: int
) -> Choice:
    """Return the backup to restore: the newest, or the newest up to `at`. Raises UnclearChoice."""
    traced = [snapshot for snapshot in trace(snapshots, cluster, pin, now) if not snapshot.spare]
    valid = [snapshot for snapshot in traced if not snapshot.stale]
    until = max((snapshot.time for snapshot in traced), default=0) if at is None else at
    source = _choose_cluster(valid, cluster, until, now)
    candidates = [snapshot for snapshot in valid if snapshot.cluster == source and snapshot.time <= until]
    chosen = max(candidates, key=_age_order, default=None)
    if chosen is not None and at is None:
        _refuse_recreated(candidates, chosen, now)
        _refuse_unordered(candidates, chosen, now)
    after = 0 if chosen is None else chosen.time
    passed_over = [snapshot for snapshot in traced if after < snapshot.time <= until]
    newest = {(snapshot.cluster, snapshot.stale): snapshot for snapshot in sorted(passed_over, key=_age_order)}
    warnings = [
        _describe_passed_over(snapshot, cluster)
        for snapshot in newest.values()
        if snapshot.stale or snapshot.cluster != source
    ]
    if chosen is not None and pin is not None and source == cluster and pin.id not in ("", chosen.volume_id):
        warnings.append(f"this backup is from before {chosen.volume} was deleted and created again")
    if chosen is not None and at is None and source == cluster:
        warnings += _describe_previous_cluster(valid, chosen, now)
    if chosen is not None and chosen.is_misdated(now):
        warnings.append(f"{_describe_date(chosen)}; it is chosen by the order in which the backups were taken")
    elif chosen is not None and at is not None:
        warnings += _describe_undated(valid, chosen, now) or _describe_set_back(valid, chosen, now)
    return Choice(chosen, warnings)


def _describe_date(snapshot: BackupSnapshot) -> str:
    date = f"{short_id(snapshot)} of {snapshot.volume} is dated {format_time(snapshot.recorded_time)}"
    return f"{date}, so the clock of {snapshot.node} was wrong, or that of this computer is"


def _describe_undated(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> list[str]:
    """Return a warning if the backup after the chosen one may be from before the requested time too."""
    later = (other for other in snapshots if other.cluster == chosen.cluster and _age_order(other) > _age_order(chosen))
    following = min(later, key=_age_order, default=None)
    if following is None or not following.is_misdated(now):
        return []
    return [f"{_describe_date(following)}; it is the next backup, and `--snapshot {short_id(following)}` uses it"]


def _describe_set_back(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> list[str]:
    """Return a warning if the chosen backup is dated before something that preceded it, which may have been right."""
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
    rival = max(dated, key=_age_order, default=None)
    if rival is not None and (
        not chosen.sequence or rival.method == STORED or rival.is_continuous != chosen.is_continuous
    ):
        raise UnclearChoice(
            f"{_describe_date(chosen)}, and {short_id(rival)} of {format_time(rival.time)} may be newer;"
            " choose one with --snapshot"
        )


def _describe_previous_cluster(snapshots: Sequence[BackupSnapshot], chosen: BackupSnapshot, now: int) -> list[str]:
    """Return a warning that names another cluster's recent last backup.

    Times cannot tell whether this cluster has got it: it may have been uploading during a rehearsal's restore.
    """
    others = [snapshot for snapshot in snapshots if snapshot.cluster != chosen.cluster]
    last = max(others, key=lambda snapshot: snapshot.time, default=None)
    if last is None or last.time > chosen.time or now - last.time >= RECOVERY_WITHIN_MS:
        return []
    return [
        f"{short_id(chosen)} is this cluster's own backup of {chosen.volume}; if you are moving from another cluster,"
        f" `--from-cluster {last.cluster[:8]}` uses that cluster's last one, of {format_time(last.time)}"
    ]


def avoid_rejected(
    newest: BackupSnapshot, snapshots: Sequence[BackupSnapshot], point: RestorePoint, cluster: str | None = None
) -> Choice:
    """Return `newest`, or the backup that the operator has preferred to it in `cluster`. Raises UnclearChoice."""
    preferred = next((snapshot for snapshot in snapshots if snapshot.point_time == point.backup_ts), None)
    if newest.generation >= point.generation or not _is_rejected(newest, preferred, point, cluster):
        return Choice(newest)
    rejection = f"at {format_time(point.generation)}, {newest.volume} was set back to before backup {short_id(newest)}"
    if preferred is None or point.is_replaced:
        cause = "got other data since" if point.is_replaced else "the backup that it got is not available"
        raise UnclearChoice(f"{rejection}, and {cause}; see `manor backup list`, and choose with --snapshot")
    return Choice(preferred, [f"{rejection}, so that backup is passed over; `--snapshot {short_id(newest)}` uses it"])


def _is_rejected(
    newest: BackupSnapshot, preferred: BackupSnapshot | None, point: RestorePoint, cluster: str | None
) -> bool:
    """Return whether a backup of an earlier generation was taken between the preferred one and its restore.

    Only between clusters does that depend on clocks.
    """
    if preferred is not None and newest.sequence and preferred.cluster == newest.cluster == cluster:
        return _age_order(newest) > _age_order(preferred)
    return point.backup_ts < newest.time < point.generation


def _describe_passed_over(snapshot: BackupSnapshot, cluster: str) -> str:
    if snapshot.stale:
        origin, flag = f"the stale copy on {snapshot.node}", f"--snapshot {short_id(snapshot)}"
    elif snapshot.cluster == cluster:
        origin, flag = "this cluster, in which it is new,", f"--from-cluster {THIS_CLUSTER}"
    else:
        origin, flag = "another cluster", f"--from-cluster {snapshot.cluster[:8]}"
    return f"a newer backup of {snapshot.volume} from {origin} is passed over; `{flag}` uses it"


def _choose_cluster(snapshots: Sequence[BackupSnapshot], cluster: str, until: int, now: int) -> str | None:
    off_site = [snapshot for snapshot in snapshots if snapshot.method != STORED]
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


def _own(snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None) -> list[BackupSnapshot]:
    """Return the backups of the volume as a node knows it, newest first."""
    own = [snapshot for snapshot in trace(snapshots, cluster, pin) if snapshot.cluster == cluster]
    if pin is None or not pin.id:  # if an older leader has dropped an id, what came before that id is another volume
        latest = max((_age_order(snapshot) for snapshot in own if snapshot.volume_id), default=(0, 0, 0))
        own = [snapshot for snapshot in own if _age_order(snapshot) > latest]
    own = [snapshot for snapshot in own if snapshot.volume_id == ("" if pin is None else pin.id)]
    own = [snapshot for snapshot in own if pin is None or snapshot.generation <= pin.generation]
    return sorted(own, key=_age_order, reverse=True)


def newest_own(snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None) -> BackupSnapshot | None:
    """Return the backup for a drill."""
    own = _own(snapshots, cluster, pin)
    return next((snapshot for snapshot in own if not snapshot.stale and not snapshot.spare), None)


def expired(
    snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, keep: Mapping[str, int]
) -> set[str]:
    """Return the ids of the backups that the policy does not keep."""
    own = _own(snapshots, cluster, pin)
    valid = [snapshot for snapshot in own if not snapshot.stale and not snapshot.spare]
    stale = [snapshot for snapshot in own if snapshot.stale and not snapshot.spare]
    kept = _kept_by_policy(valid, keep) | _kept_by_policy(stale, keep) | _ends_of_generations(valid)
    kept |= {earlier.id for later, earlier in pairwise(own) if earlier.spare and later.id in kept}
    kept |= {newest.id for newest in own[:1]}  # a spare whose backup is unfinished
    return {snapshot.id for snapshot in own} - kept


def expired_in_sets(
    snapshots: Sequence[BackupSnapshot], key: str, cluster: str, pins: Mapping[str, VolumePin], keep: Mapping[str, int]
) -> set[str]:
    """Return the ids of a volume's expired backups, except those whose set another volume of the project keeps."""
    by_volume: dict[str, list[BackupSnapshot]] = {key: []}
    for snapshot in snapshots:
        is_sibling = snapshot.volume in pins and snapshot.volume.partition("/")[0] == key.partition("/")[0]
        if snapshot.volume == key or is_sibling:
            by_volume.setdefault(snapshot.volume, []).append(snapshot)
    unwanted = {volume: expired(own, cluster, pins.get(volume), keep) for volume, own in by_volume.items()}
    kept_sets = {
        snapshot.set_id
        for volume in by_volume.keys() - {key}
        for snapshot in _own(by_volume[volume], cluster, pins[volume])
        if snapshot.set_id and not snapshot.stale and snapshot.id not in unwanted[volume]
    }
    return unwanted[key] - {snapshot.id for snapshot in by_volume[key] if snapshot.set_id in kept_sets}


def _kept_by_policy(newest_first: Sequence[BackupSnapshot], keep: Mapping[str, int]) -> set[str]:
    """Return the ids that the policy keeps.

    As in restic, `daily=7` is the last backup of each of the last seven days that have one.
    Nothing expires by its age, so a wrong date only takes the place of one day, week or month.
    """
    kept = {snapshot.id for snapshot in newest_first[: max(1, keep.get("last", 1))]}
    for unit, pattern in _PERIODS.items():
        periods: dict[str, str] = {}
        for snapshot in newest_first:
            periods.setdefault(_period(snapshot, pattern), snapshot.id)
        kept.update(list(periods.values())[: keep.get(unit, 0)])
    return kept


def _period(snapshot: BackupSnapshot, pattern: str) -> str:
    return datetime.fromtimestamp(snapshot.recorded_time // 1000, UTC).strftime(pattern)


def _ends_of_generations(newest_first: Sequence[BackupSnapshot]) -> set[str]:
    """Return the last backup before each recent restore or promotion, which may turn out to be a mistake.

    The backups of two days must agree that it is no longer recent, because a clock may have jumped.
    """
    days = {_period(snapshot, _PERIODS["daily"]): snapshot.recorded_time for snapshot in reversed(newest_first)}
    now = max(sorted(days.values())[:-1], default=0)
    return {
        earlier.id
        for later, earlier in pairwise(newest_first)
        if later.generation != earlier.generation and now - max(later.generation, earlier.time) < RECOVERY_WITHIN_MS
    }
