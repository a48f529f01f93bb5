"""Choose the backup to restore among a volume's candidates."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from manor.data.backup.choice.candidates import VolumeBackups
from manor.data.backup.choice.newest import Choice, find_newest
from manor.data.backup.choice.uncovered import refuse_gap, refuse_unsaved_content
from manor.data.backup.history import UnclearChoice, age_order, format_time, short_id
from manor.data.backup.model import PublishedPoint
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup, is_future
from manor.model.volumes.pin import RestorePoint, VolumePin


def choose(volume: VolumeBackups, at: int | None) -> Choice:
    """Return the backup of a moment, or the newest that the operator has not rejected. Raises UnclearChoice."""
    choice = _choose_valid(volume, at)
    if choice.snapshot is None:
        return choice
    return replace(choice, warnings=[*choice.warnings, *_compare_with_files(choice.snapshot, volume.offer(None))])


def _choose_valid(volume: VolumeBackups, at: int | None) -> Choice:
    newest = find_newest(volume.offer(at), volume.cluster, volume.pin, at, volume.now)
    if (chosen := newest.snapshot) is None:
        return newest
    if at is not None and not is_future(at, volume.now):
        live_pin = volume.pin if volume.is_live and chosen.cluster == volume.cluster else None
        refuse_unsaved_content(chosen, volume.snapshots, volume.continuous, at, live_pin)
        refuse_gap(chosen, volume.snapshots, volume.continuous, min(at, volume.asked_at), live_pin)
    published = point_in_force(volume.points, volume.cluster, chosen)
    if published is None or (at is not None and at < published.point.generation):
        return newest
    if at is None and published.point.is_replaced:
        refuse_replaced(chosen, volume.cluster, volume.pin)
    preferred = avoid_rejected(
        chosen, volume.offer_point(published.point, chosen.cluster), published.point, published.cluster
    )
    # Without a moment, the only doubt is which cluster is meant, and going back to another one's backup settles that.
    # With a moment, the doubts are about clocks, which also decide whether a backup counts as rejected.
    is_settled = at is None and preferred.snapshot is not None and preferred.snapshot.cluster != chosen.cluster
    return Choice(preferred.snapshot, [*newest.warnings, *preferred.warnings], [] if is_settled else newest.hazards)


def point_in_force(points: Iterable[PublishedPoint], cluster: str, snapshot: BackupSnapshot) -> PublishedPoint | None:
    """Return the latest restore point in this cluster, or in the one that took a snapshot."""
    return latest_point(one for one in points if one.cluster in (cluster, snapshot.cluster))


def latest_point(points: Iterable[PublishedPoint]) -> PublishedPoint | None:
    return max(points, key=lambda published: (published.point.generation, published.point.is_replaced), default=None)


def refuse_replaced(newest: BackupSnapshot, cluster: str, pin: VolumePin | None) -> None:
    """Raise UnclearChoice if a continuous backup only has the result of a restore that may have been undone."""
    if pin is None or pin.fill is None or not newest.is_continuous or newest.cluster != cluster:
        return
    if newest.generation < pin.fill.generation:
        raise UnclearChoice(
            f"{newest.volume} was set back, and got other data on {format_time(pin.fill.generation)}, of which there"
            " is no backup; see `manor backup list`, and choose with --at or --snapshot"
        )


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
        return age_order(newest) > age_order(preferred)
    return point.backup_ts < newest.time < point.generation


def _compare_with_files(chosen: BackupSnapshot, snapshots: Sequence[BackupSnapshot]) -> list[str]:
    """Return a warning that names the files' backup, if a dump was chosen and may lack something.

    Raises UnclearChoice if it certainly does: the last off-site backup has found more than a database.
    """

    def order(snapshot: BackupSnapshot) -> tuple[int, int]:
        return snapshot.time, snapshot.sequence

    earlier = [other for other in snapshots if other.cluster == chosen.cluster and order(other) <= order(chosen)]
    off_site = [
        other
        for other in earlier
        if not isinstance(other, StoredBackup) and not other.stale and not other.is_continuous
    ]
    last_two = sorted(off_site, key=order)[-2:]
    if not chosen.is_dump or [other.is_spare for other in last_two] != [True, False]:
        return []
    spare, backup = last_two
    files = spare if backup.is_dump else backup
    remedy = f"`--snapshot {short_id(files)}` restores all of its files as of {format_time(files.time)}"
    if files is spare:
        return [f"the dump of {chosen.volume} has only what its command wrote; {remedy}"]
    raise UnclearChoice(
        f"{chosen.volume} has more than a database, but its newest backup is a dump; {remedy},"
        f" and `--snapshot {short_id(chosen)}` only the database"
    )
