"""`manor deploy --backup`: back up the volumes of the roles that are about to change."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity
from manor.data.backup.protocol import ReadStatus
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.backup_sets import back_up_together
from manor.data.volume_operations.coverage import describe_left_out, describe_missed, fetch_coverage
from manor.model.views.protection import Coverage


def check_backups(transfer: VolumeAccess, roles: Iterable[str]) -> Iterator[Finding]:
    """Yield an error if a volume would get no backup. Raises ManorError if its node cannot be reached as root."""
    coverage = _coverage_of(transfer, roles)
    for line in describe_missed(coverage):
        yield Finding(Severity.ERROR, f"--backup needs a backup of every volume, but {line}")
    for host in sorted({pin.host for pin in coverage.covered.values() if pin.has_existed}):
        if not BackupNodes(transfer).call(host, ReadStatus()).id:
            yield Finding(
                Severity.ERROR, f"--backup needs backups, which are not enabled on {host}; run `manor backup enable`"
            )


def back_up_roles(transfer: VolumeAccess, roles: Iterable[str]) -> None:
    """Back up the roles' existing volumes. Raises ManorError at the first backup that fails."""
    coverage = _coverage_of(transfer, roles)
    for line in describe_left_out(coverage):
        transfer.say(line)
    for attempt in back_up_together(
        BackupNodes(transfer), [key for key, pin in coverage.covered.items() if pin.has_existed]
    ):
        key = attempt.volume
        if attempt.error is not None:
            raise ManorError(f"nothing was deployed, because the backup of {key} failed: {attempt.error}")
        transfer.say(attempt.describe_success())


def _coverage_of(transfer: VolumeAccess, roles: Iterable[str]) -> Coverage:
    schedule = transfer.schedule()
    sandboxes = {schedule.role(role).sandbox for role in roles}
    return fetch_coverage(BackupNodes(transfer), lambda key: key.partition("/")[0] in sandboxes)
