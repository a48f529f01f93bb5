"""Bring the continuous backups into the plan of a restore. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from manor.backup.continuous import moments
from manor.backup.continuous.model import Listing
from manor.backup.history import UnclearChoice, format_time
from manor.backup.model import BackupSnapshot, LaterFiles
from manor.backup.sets import FILES
from manor.model.views.events import Period
from manor.volumes.pin import VolumePin

_NEGLIGIBLE_MS: Final = 2000
# A volume whose last increment is older has probably not changed since, so giving up rows would gain nothing.
_FEW_TURNS_MS: Final = 15 * 60_000


def with_later_files(chosen: BackupSnapshot, later: Sequence[BackupSnapshot], at: int) -> BackupSnapshot:
    """Return a backup of files, completed up to `at` from the next one if increments cover that time."""
    following = next((snapshot for snapshot in later if snapshot.continues(chosen)), None)
    if following is None or (chosen.method, following.method) != (FILES, FILES):
        return chosen
    if not (chosen.is_continuous or following.is_continuous):
        return chosen
    return replace(chosen, later_files=LaterFiles(snapshot=following.id, moment=at, snapshot_time=following.time))


def moment_of(snapshot: BackupSnapshot) -> int:
    """Return the moment that a restore of it reaches."""
    return snapshot.time if snapshot.later_files is None else snapshot.later_files.moment


def refuse_replaced(newest: BackupSnapshot, cluster: str, pin: VolumePin | None) -> None:
    """Raise UnclearChoice if a continuous backup only has the result of a restore that may have been undone."""
    if pin is None or pin.fill is None or not newest.is_continuous or newest.cluster != cluster:
        return
    if newest.generation < pin.fill.generation:
        raise UnclearChoice(
            f"{newest.volume} was set back, and got other data on {format_time(pin.fill.generation)}, of which there"
            " is no backup; see `manor backup list`, and choose with --at or --snapshot"
        )


def describe_shortfalls(
    chosen: Sequence[BackupSnapshot], listing: Listing, wanted: int | None, unchanged: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each volume that falls short of the wanted time, or of a database whose rows may name it.

    `unchanged` has the ids of the backups that are known to be current.
    """
    databases = [snapshot for snapshot in chosen if snapshot.is_continuous and snapshot.method != FILES]
    rows_until = max(map(moment_of, databases), default=0)
    streamed = {piece.stream.volume for piece in listing.pieces}
    incremental = {increment.volume for increment in listing.increments}
    for snapshot in chosen:
        moment = moment_of(snapshot)
        if snapshot.id in unchanged:
            continue
        if snapshot.method == FILES and moment < rows_until:
            remedy = f". `--at {format_time(moment)}` gives up those rows instead"
            is_useful = all(_can_return_to(moment, database, listing) for database in databases)
            yield (
                f"{snapshot.volume} was last backed up at {format_time(moment)}, and the database reaches"
                f" {format_time(rows_until)}; rows name missing files if any were written in between"
                f"{remedy if is_useful else ''}"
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
                " so any writes in between are missing"
            )


def _can_return_to(moment: int, database: BackupSnapshot, listing: Listing) -> bool:
    """Return whether `--at` with an earlier moment gives the same content of a database, less a few rows."""
    if moment // 1000 == database.time // 1000 or database.time - moment > _FEW_TURNS_MS:
        return False
    beginnings = moments.beginnings(listing.of_volume(database.volume))
    return any(other.generation == database.generation and other.time <= moment for other in beginnings)


def release_of(snapshot: BackupSnapshot, periods: Mapping[str, Sequence[Period]], pin: VolumePin | None) -> str:
    """Return the release whose migrations a replay's data has seen; nothing if an update was under way."""
    running = [
        (version, period)
        for version, own in periods.items()
        for period in own
        if period.since <= snapshot.time and (period.until is None or snapshot.time < period.until)
    ]
    if snapshot.replay is None or len(running) != 1:
        return snapshot.release if snapshot.replay is None else ""
    [(version, period)] = running
    if period.since > snapshot.replay.base_time:
        return version
    # A base that was taken during a migration names no release. Nor does one of loaded data.
    is_original = pin is not None and (pin.fill is None or pin.fill.generation > snapshot.generation)
    return snapshot.release or (version if is_original and not snapshot.restored else "")
