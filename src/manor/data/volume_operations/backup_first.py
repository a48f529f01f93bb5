"""Save the volumes of the roles that a deployment is about to change: with `--backup`, and before a migration."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity
from manor.data.backup.continuous import moments
from manor.data.backup.protocol import ReadStatus
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.backup_sets import back_up_together
from manor.data.volume_operations.coverage import describe_left_out, describe_missed, fetch_coverage
from manor.data.volume_operations.evidence import Contact, probe
from manor.http.agent_clock import cluster_time
from manor.model.views.protection import Coverage, covered_volumes

# The clocks of two nodes may differ by this much.
_CLOCK_SKEW_MS: Final = 2_000
_SKIP: Final = "`manor deploy --no-backup` migrates without a restore point"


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
    _back_up(transfer, [key for key, pin in coverage.covered.items() if pin.has_existed])


def mark_restore_point(transfer: VolumeAccess, project: str) -> None:
    """Make sure that the repository has a project's volumes as they are now. Raises ManorError if that fails.

    A continuous backup only has to upload its latest writes. Any other volume gets a backup.
    """
    nodes = BackupNodes(transfer, unseen=[])
    covered = covered_volumes(transfer.schedule())
    hosts = {key: pin.host for key, pin in covered.items() if key.startswith(f"{project}/") and pin.exists}
    for host in sorted(set(hosts.values())):
        if (evidence := probe(host, transfer.remote, transfer.say)).contact is not Contact.ROOT:
            transfer.warn(f"{project}: no restore point is marked before the migration: {evidence.obstacle}")
            return
    if not hosts:
        return
    asked_at = int(1000 * cluster_time())
    try:
        current = set(nodes.catch_up(project, set(hosts.values())))
        if hosts.keys() - current:
            listing = nodes.list_snapshots()
            spans = (span for span in moments.spans(listing.continuous) if span.is_wal and span.cluster == listing.id)
            current.update(span.volume for span in spans if span.until >= asked_at - _CLOCK_SKEW_MS)
    except ManorError as error:
        raise ManorError(f"nothing was deployed, because no restore point was marked: {error}; {_SKIP}") from error
    _back_up(transfer, hosts.keys() - current, f"; {_SKIP}")
    transfer.say(f"{project}: marked a restore point before the migration, for `manor rollback --with-data`")


def _back_up(transfer: VolumeAccess, keys: Collection[str], remedy: str = "") -> None:
    for attempt in back_up_together(BackupNodes(transfer), keys):
        key = attempt.volume
        if attempt.error is not None:
            raise ManorError(f"nothing was deployed, because the backup of {key} failed: {attempt.error}{remedy}")
        transfer.say(attempt.describe_success())


def _coverage_of(transfer: VolumeAccess, roles: Iterable[str]) -> Coverage:
    schedule = transfer.schedule()
    sandboxes = {schedule.role(role).sandbox for role in roles}
    return fetch_coverage(BackupNodes(transfer), lambda key: key.partition("/")[0] in sandboxes)
