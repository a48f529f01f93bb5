"""Report this node's failed and late off-site backups as the error domain `backup`.

Only the cause is shown: restic's own message may name the repository or a project's files.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

from manor.model.backup_status import (
    LATE_AFTER_MS,
    UNSAFE,
    BackupFailure,
    Continuity,
    FailureCause,
    NodeBackups,
    VolumeBackupStatus,
)
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.errors import Errors

READ_EVERY_S: Final = 5.0
_FIRST_UPLOAD_WITHIN_MS: Final = 300_000
CAUSES: Final[dict[FailureCause, str]] = {
    "unreachable": "the repository is unreachable",
    "full": "the repository or the node's disk is full",
    "credentials": "the repository refuses the credentials",
    "wrong_key": "the key does not open the repository",
    "missing": "the repository does not exist",
    "locked": "the repository is locked",
    "killed": "it was killed",
    "method": "the volume could not be copied",
    "no_restic": "restic is not installed",
    "other": "an error occurred",
}


def describe_backup_errors(backups: NodeBackups, now: int) -> str | None:
    found = []
    if any(status.damage is not None for key, status in backups.volumes.items() if key in backups.due):
        found.append("the repository is damaged, so some backups cannot be restored")
    if backups.is_enabled and backups.env_failure is not None:
        found.append(f"the backup of the stored variables failed: {_describe_cause(backups.env_failure)}")
    for key, due in sorted(backups.due.items()):
        status = backups.volumes.get(key)
        if status is not None and status.failure is not None:
            found.append(f"the backup of {key} failed: {_describe_cause(status.failure)}")
        elif due is not None and now > due + LATE_AFTER_MS:
            found.append(f"the backup of {key} is late")
        if status is not None and (cause := _find_interruption(status, now)):
            found.append(f"the continuous backup of {key} is interrupted: {cause}")
        if status is not None and status.method == UNSAFE:
            found.append(f"the backup of {key} may not restore, because its database could not be paused for a copy")
        if status is not None and status.retention_failure is not None:
            found.append(f"old backups of {key} cannot be deleted: {_describe_cause(status.retention_failure)}")
        if status is not None and status.drill is not None and status.drill.failed:
            found.append(f"the restore drill of {key} failed")
    for key, status in sorted(backups.volumes.items()):
        if status.load_failure is not None:
            found.append(f"the dump of {key} cannot be loaded; `manor backup list` shows why")
    return "; ".join(found) or None


def _describe_cause(failure: BackupFailure) -> str:
    return "the repository has lost a part of what was stored" if failure.is_loss else CAUSES[failure.cause]


def _find_interruption(status: VolumeBackupStatus, now: int) -> str:
    """Return why a continuous backup does not keep up, or nothing."""
    continuity = status.continuity or Continuity()
    if continuity.failure is not None:
        return _describe_cause(continuity.failure)
    is_overdue = status.awaited_since is not None and now - status.awaited_since > _FIRST_UPLOAD_WITHIN_MS
    if is_overdue or continuity.is_behind(now):
        return "it stores nothing; see `journalctl -u manor-backup`"
    return ""


async def watch_backups(errors: Errors) -> None:
    while True:
        with contextlib.suppress(OSError):
            backups = await asyncio.to_thread(read_backup_status)
            errors.set("backup", describe_backup_errors(backups, int(time.time() * 1000)))
        await asyncio.sleep(READ_EVERY_S)
