"""Describe the chosen backups that end before the requested moment, or before their project's database."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from manor.data.backup.continuous.model import Listing
from manor.data.backup.history import format_moment, format_time
from manor.data.backup.model import BackupSnapshot
from manor.data.backup.sets import FILES

_NEGLIGIBLE_MS: Final = 2000


def describe_shortfalls(
    chosen: Sequence[BackupSnapshot], listing: Listing, wanted: int | None, unchanged: Collection[str]
) -> Iterator[str]:
    """Yield a hazard for each volume that falls short of the wanted time, or of a database that may refer to it.

    `unchanged` has the ids of the backups that are known to be current.
    """
    databases = [snapshot for snapshot in chosen if snapshot.is_continuous and snapshot.method != FILES]
    latest = max(databases, key=lambda database: database.reaches, default=None)
    streamed = {piece.stream.volume for piece in listing.pieces}
    incremental = {increment.volume for increment in listing.increments}
    for snapshot in chosen:
        moment = snapshot.reaches
        if snapshot.id in unchanged:
            continue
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
