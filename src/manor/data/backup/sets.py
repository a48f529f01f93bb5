"""A backup is of a project: its volumes are taken together, databases first. No I/O.

An application writes an upload before the row that names it. So a set has every row's file if each volume of files is
read after each database. Nodes need no coordinator for that: they name a scheduled set by the time at which it is due,
and a volume of files is taken again if a database of its set has followed it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

from manor.data.backup.history import format_time
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles
from manor.model.schedule_parts import Schedule
from manor.model.views.migrations import known_databases

# This is the backup method of a volume without a database.
FILES: Final = "live"


def scheduled_set(due_at: int) -> str:
    return hashlib.blake2b(str(due_at).encode(), digest_size=4).hexdigest()


def database_volumes(schedule: Schedule) -> set[str]:
    """Return the volumes that have a database, exist and get backups."""
    pins = schedule.all_pins
    backed_up = known_databases(schedule) - schedule.excluded_volumes
    return {key for key in backed_up if key in pins and pins[key].exists}


def complete_sets(
    chosen: Mapping[str, BackupSnapshot], later: Mapping[str, Sequence[BackupSnapshot]]
) -> dict[str, BackupSnapshot]:
    """Return the backups to restore, if the requested time fell inside a set.

    Args:
        chosen: each volume's newest backup up to that time.
        later: each volume's later ones that could be restored, oldest first.
    """
    sets = {snapshot.in_set for snapshot in chosen.values() if snapshot.in_set and snapshot.method != FILES}
    completed = dict(chosen)
    for key, snapshots in later.items():
        members = [snapshot for snapshot in snapshots if snapshot.in_set in sets and snapshot.method == FILES]
        if members and not (key in chosen and chosen[key].is_continuous):
            completed[key] = members[-1]
    return completed


def describe_mix(chosen: Sequence[BackupSnapshot]) -> str | None:
    """Return a hazard if scheduled or manual backups of different sets are restored together."""
    members = [
        snapshot for snapshot in chosen if not snapshot.is_continuous and not isinstance(snapshot, CompletedFiles)
    ]
    if len({snapshot.in_set for snapshot in members}) < 2:
        return None
    oldest = min(members, key=lambda snapshot: snapshot.time)
    newest = max((other for other in members if other.in_set != oldest.in_set), key=lambda snapshot: snapshot.time)
    risk = "rows may name files that are missing" if oldest.method == FILES else "their data may not match"
    return (
        f"this mixes backups that were not taken together: {newest.volume} is from {format_time(newest.time)}, and"
        f" {oldest.volume} from {format_time(oldest.time)}, so {risk};"
        f" `--at {format_time(oldest.time)}` takes the older set"
    )
