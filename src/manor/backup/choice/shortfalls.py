"""Warn of the chosen backups that end before the requested moment, or before their project's database."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from manor.backup.continuous import moments
from manor.backup.continuous.model import Listing
from manor.backup.history import format_time
from manor.backup.model import BackupSnapshot
from manor.backup.sets import FILES
from manor.model.backup_status import INCREMENT_OVERDUE_MS

_NEGLIGIBLE_MS: Final = 2000


def describe_shortfalls(
    chosen: Sequence[BackupSnapshot], listing: Listing, wanted: int | None, unchanged: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each volume that falls short of the wanted time, or of a database whose rows may name it.

    `unchanged` has the ids of the backups that are known to be current.
    """
    databases = [snapshot for snapshot in chosen if snapshot.is_continuous and snapshot.method != FILES]
    rows_until = max((database.reaches for database in databases), default=0)
    streamed = {piece.stream.volume for piece in listing.pieces}
    incremental = {increment.volume for increment in listing.increments}
    for snapshot in chosen:
        moment = snapshot.reaches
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
    # A volume whose last increment is older has probably not changed since, so giving up rows would gain nothing.
    if moment // 1000 == database.time // 1000 or database.time - moment > INCREMENT_OVERDUE_MS:
        return False
    beginnings = moments.beginnings(listing.of_volume(database.volume))
    return any(other.generation == database.generation and other.time <= moment for other in beginnings)
