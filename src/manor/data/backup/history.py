"""The backups of one volume name: which are of a stale copy, and which expire. No I/O.

- Within a cluster, a later generation is newer, and then a higher sequence number, whatever the nodes' clocks said.
- A node that is cut off goes on backing up. What it takes after its volume went elsewhere is stale: that is restored
  only by its id, and never takes another backup's place in retention.
- Restoring an earlier backup rejects those between it and the restore. They are restored only by their time or id.
- A spare is restored only by its id, and expires with the backup that follows it.
- Retention touches only the present volume id, and no generation that the node has not heard of.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.dating import correct_times
from manor.data.backup.model import RECOVERY_WITHIN_MS
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup, is_future
from manor.model.volumes.pin import VolumePin

# This word stands for the id of the current cluster.
THIS_CLUSTER: Final = "this"
_PERIODS: Final = {"hourly": "%Y%j%H", "daily": "%Y%j", "weekly": "%G%V", "monthly": "%Y%m", "yearly": "%Y"}


class UnclearChoice(ManorError):
    """Only the operator can know what to restore. The message names the flag."""


def format_time(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def format_moment(ms: int) -> str:
    """Return the text that `--at` reads as exactly this moment."""
    return f"{format_time(ms).removesuffix('Z')}{format_fraction(ms)}Z"


def format_fraction(ms: int) -> str:
    """Return what follows the seconds of a moment. Without a fraction, a time means the end of its second."""
    return "" if ms % 1000 == 999 else f".{ms % 1000:03}"


def short_id(snapshot: BackupSnapshot) -> str:
    return snapshot.id if isinstance(snapshot, StoredBackup) else snapshot.id[:8]


def age_order(snapshot: BackupSnapshot) -> tuple[int, int, int]:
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
    if pin is not None and not isinstance(snapshot, StoredBackup) and snapshot.node != pin.host:
        arrived_at = pin.arrivals[-1].generation if pin.arrivals else pin.generation
        if snapshot.time >= arrived_at:
            return replace(snapshot, stale=True)
    return replace(snapshot, generation=in_force)


def _own(snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None) -> list[BackupSnapshot]:
    """Return the backups of the volume as a node knows it, newest first."""
    own = [snapshot for snapshot in trace(snapshots, cluster, pin) if snapshot.cluster == cluster]
    # A pin stored by 1.0.0 or earlier may have lost its id. What came before that id is another volume.
    if pin is None or not pin.id:
        latest = max((age_order(snapshot) for snapshot in own if snapshot.volume_id), default=(0, 0, 0))
        own = [snapshot for snapshot in own if age_order(snapshot) > latest]
    own = [snapshot for snapshot in own if snapshot.volume_id == ("" if pin is None else pin.id)]
    own = [snapshot for snapshot in own if pin is None or snapshot.generation <= pin.generation]
    return sorted(own, key=age_order, reverse=True)


def newest_own(snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None) -> BackupSnapshot | None:
    """Return the backup for a drill."""
    own = _own(snapshots, cluster, pin)
    return next((snapshot for snapshot in own if not snapshot.stale and not snapshot.is_spare), None)


def expired(
    snapshots: Sequence[BackupSnapshot], cluster: str, pin: VolumePin | None, keep: Mapping[str, int]
) -> set[str]:
    """Return the ids of the backups that the policy does not keep."""
    own = _own(snapshots, cluster, pin)
    valid = [snapshot for snapshot in own if not snapshot.stale and not snapshot.is_spare]
    stale = [snapshot for snapshot in own if snapshot.stale and not snapshot.is_spare]
    kept = _kept_by_policy(valid, keep) | _kept_by_policy(stale, keep) | _ends_of_generations(valid)
    kept |= {earlier.id for later, earlier in pairwise(own) if earlier.is_spare and later.id in kept}
    # The newest snapshot always stays, because it may be the spare of an unfinished backup.
    kept |= {newest.id for newest in own[:1]}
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
        snapshot.in_set
        for volume in by_volume.keys() - {key}
        for snapshot in _own(by_volume[volume], cluster, pins[volume])
        if snapshot.in_set and not snapshot.stale and snapshot.id not in unwanted[volume]
    }
    return unwanted[key] - {snapshot.id for snapshot in by_volume[key] if snapshot.in_set in kept_sets}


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
