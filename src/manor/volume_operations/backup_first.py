"""`manor deploy --backup`: back up the volumes of the roles that are about to change."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from manor.backup.protocol import ReadStatus
from manor.config.errors import ManorError
from manor.findings import Finding, Severity
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.backup_nodes import BackupNodes
from manor.volume_operations.backup_sets import back_up_together


def check_backups(transfer: VolumeAccess, roles: Iterable[str]) -> Iterator[Finding]:
    """Yield an error if a volume's node takes no backups. Raises ManorError if it cannot be reached as root."""
    excluded = transfer.schedule().excluded_volumes
    for host in sorted({host for key, host in _volumes(transfer, roles).items() if key not in excluded}):
        if not BackupNodes(transfer).call(host, ReadStatus()).id:
            yield Finding(
                Severity.ERROR, f"--backup needs backups, which are not enabled on {host}; run `manor backup enable`"
            )


def back_up_roles(transfer: VolumeAccess, roles: Iterable[str]) -> None:
    """Back up the roles' volumes. Raises ManorError at the first backup that fails."""
    for attempt in back_up_together(BackupNodes(transfer), _volumes(transfer, roles)):
        key = attempt.volume
        if attempt.error is not None:
            raise ManorError(f"nothing was deployed, because the backup of {key} failed: {attempt.error}")
        transfer.say(attempt.describe_success())


def _volumes(transfer: VolumeAccess, roles: Iterable[str]) -> dict[str, str]:
    """Return the roles' existing volumes, each with its node."""
    schedule = transfer.schedule()
    sandboxes = {schedule.role(role).sandbox for role in roles}
    pins = sorted(transfer.pins().items())
    return {key: pin.host for key, pin in pins if pin.exists and key.partition("/")[0] in sandboxes}
