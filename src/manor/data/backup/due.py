"""When a volume's scheduled backup is due, by the schedule and by its project's databases; see `sets.py`. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from manor.data.backup.model import has_passed
from manor.data.backup.sets import scheduled_set
from manor.data.backup.snapshots import is_future
from manor.model.backup_status import VolumeBackupStatus
from manor.model.cron import last_due, next_due
from manor.model.volumes.pin import VolumePin

RETRY_AFTER_MS: Final = 3_600_000
_DATABASES_AWAITED_MS: Final = 600_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    schedule: str
    now: int
    # The statuses cover only this node's volumes.
    statuses: Mapping[str, VolumeBackupStatus]
    pins: Mapping[str, VolumePin]
    # These volumes hold a database, on any node.
    databases: Collection[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class DueBackup:
    set_id: str
    # These are the times of the database backups that the set has so far.
    followed: list[int]


def is_due(status: VolumeBackupStatus, schedule: str, now: int) -> bool:
    """Return whether a backup is due. After the clock was set back, one is, and the schedule goes on from it."""
    previous = status.last_attempt or status.since
    if is_future(previous, now) or (status.failure is not None and now - previous >= RETRY_AFTER_MS):
        return True
    return (last_due(schedule, "UTC", now) or 0) > previous


def find_due_backup(key: str, facts: Facts) -> DueBackup | None:
    """Return the backup to take of a volume now. One of files waits a while for the project's databases."""
    status = facts.statuses[key]
    project = key.partition("/")[0]
    databases = [] if key in facts.databases else [one for one in facts.databases if one.startswith(f"{project}/")]
    is_scheduled = is_due(status, facts.schedule, facts.now)
    if not is_scheduled and not databases:
        return None
    set_id = scheduled_set(last_due(facts.schedule, "UTC", facts.now) or 0)
    last_backups = [_last_backup(database, facts) for database in sorted(databases)]
    followed = [time for last_set, time in last_backups if last_set == set_id]
    is_overtaken = status.set_id == set_id and not set(followed) <= set(status.followed)
    if not (is_scheduled or is_overtaken):
        return None
    due_since = next_due(facts.schedule, "UTC", status.last_attempt or status.since) or facts.now
    may_wait = due_since <= facts.now and not has_passed(_DATABASES_AWAITED_MS, due_since, facts.now)
    if may_wait and any(_is_coming(database, set_id, facts) for database in databases):
        return None
    return DueBackup(set_id=set_id, followed=followed)


def _last_backup(key: str, facts: Facts) -> tuple[str, int]:
    """Return its set and time. This node knows its own before the leader does."""
    if key in facts.statuses:
        return facts.statuses[key].set_id, facts.statuses[key].last_good or 0
    backup = facts.pins[key].off_site
    return ("", 0) if backup is None else (backup.set_id, backup.ts)


def _is_coming(key: str, set_id: str, facts: Facts) -> bool:
    if key in facts.statuses:
        return is_due(facts.statuses[key], facts.schedule, facts.now)
    backup = facts.pins[key].off_site
    # A backup stored by 1.0.0 or earlier may name no set.
    return backup is None or backup.set_id not in ("", set_id)
