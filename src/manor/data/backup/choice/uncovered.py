"""Refuse a moment that a volume's continuous backup lacks, and find the nearest ones that work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter

from manor.config.errors import ManorError
from manor.data.backup.continuous import moments
from manor.data.backup.continuous.model import Listing
from manor.data.backup.history import UnclearChoice, format_moment, format_time
from manor.data.backup.snapshots import BackupSnapshot, ReplayedBase
from manor.model.volumes.pin import VolumePin


class UnsavedContent(UnclearChoice):
    """`earlier` is a moment before what is missing, and `later` that of the volume's next backup, if it has one."""

    def __init__(self, text: str, *, earlier: int, later: int | None) -> None:
        super().__init__(text)
        self.earlier = earlier
        self.later = later


def refuse_unsaved_content(
    chosen: BackupSnapshot, snapshots: Sequence[BackupSnapshot], listing: Listing, at: int, pin: VolumePin | None
) -> None:
    """Raise UnsavedContent if the volume got other content between `chosen` and `at`, which no backup has by then.

    `snapshots` are the volume's. `pin` is that of the live volume, whose content may have no backup at all.
    """
    known = _known_backups(chosen, snapshots, listing)
    continuous = [snapshot for snapshot in known if snapshot.is_continuous]
    volume_ids = {origin: one.volume_id for one in continuous for origin in (*one.earlier_origins, one.origin)}
    if pin is not None and (continuous or chosen.is_continuous):
        volume_ids |= dict.fromkeys((*pin.earlier_origins, pin.origin), pin.id)
    origin = max((origin for origin in volume_ids if chosen.generation < origin <= at), default=None)
    if origin is None:
        return
    following = min((snapshot for snapshot in known if snapshot.origin >= origin), key=attrgetter("time"), default=None)
    # The new content has a backup by then, which was skipped for another reason.
    if following is not None and following.time <= at:
        return
    event = "got other content" if volume_ids[origin] == chosen.volume_id else "was created again"
    if following is not None and following.origin == origin:
        lack = f"was next backed up at {format_time(following.time)}"
    elif origin == max(volume_ids):
        lack = "has no backup since" + ("" if pin is None else "; if that is still being taken, try again after it")
    else:
        lack = "no backup has that content, though its node may still keep it in `.replaced/`"
    raise UnsavedContent(
        f"{chosen.volume} {event} at {format_time(origin)}, and {lack}",
        earlier=_end_of_second(origin - 1000),
        later=None if following is None else _end_of_second(following.time),
    )


def refuse_gap(
    chosen: BackupSnapshot, snapshots: Sequence[BackupSnapshot], listing: Listing, at: int, pin: VolumePin | None
) -> None:
    """Raise UnsavedContent if the chosen WAL ends before `at`, unless that is the last that was saved of a lost volume.

    The arguments are those of `refuse_unsaved_content`.
    """
    # `manor backup list` shows the last second even if the WAL covers only a part of it.
    needed = at - 999 if at == _end_of_second(at) else at
    if not isinstance(chosen, ReplayedBase) or chosen.replay.moment is None or chosen.replay.moment >= needed:
        return
    known = _known_backups(chosen, snapshots, listing)
    following = min((snapshot.time for snapshot in known if snapshot.time > at), default=None)
    if following is None and pin is None:
        return
    lack = f"ends at {format_moment(chosen.time)}"
    if following is not None:
        lack = f"has a gap from {format_moment(chosen.time)} to {format_moment(following)}"
    raise UnsavedContent(
        f"the continuous backup of {chosen.volume} {lack}",
        earlier=chosen.time,
        later=None if following is None else _end_of_second(following),
    )


def _known_backups(
    chosen: BackupSnapshot, snapshots: Sequence[BackupSnapshot], listing: Listing
) -> list[BackupSnapshot]:
    """Return the backups of the chosen one's cluster, each dated at the first moment that it can restore."""
    scheduled = (snapshot for snapshot in snapshots if not snapshot.is_continuous)
    known = (*moments.beginnings(listing.of_volume(chosen.volume)), *scheduled)
    return [snapshot for snapshot in known if snapshot.cluster == chosen.cluster]


def describe_nearest_moments(refusal: UnsavedContent, plan_at: Callable[[int], object]) -> str:
    """Return the advice after a refusal. Each moment in it has been tried on all volumes of the request."""
    found = [_nearest(refusal, attrgetter(direction), plan_at) for direction in ("earlier", "later")]
    options = [f"`--at {format_moment(moment)}`" for moment in found if moment is not None]
    return f"the nearest that you can restore is {' or '.join(options)}" if options else "see `manor backup list`"


def _nearest(
    refusal: UnsavedContent, step: Callable[[UnsavedContent], int | None], plan_at: Callable[[int], object]
) -> int | None:
    while (moment := step(refusal)) is not None:
        try:
            plan_at(moment)
        except UnsavedContent as error:
            refusal = error
        except ManorError:
            return None
        else:
            return moment
    return None


def _end_of_second(time: int) -> int:
    """Return the moment that `--at` means by this time."""
    return time - time % 1000 + 999
