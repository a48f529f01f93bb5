"""Late off-site backups, judged from the leader's pins, so that a node that says nothing cannot hide one."""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.health.snapshot import HealthSnapshot
from manor.model.responses import Kind, NodeInfo, Problem
from manor.model.views.protection import covered_volumes


def check_backups(snapshot: HealthSnapshot) -> Iterator[Problem]:
    reports = [node.report for node in snapshot.nodes.values() if node.report is not None and node.state == "alive"]
    expected_since = max((report.backups.expected_since for report in reports if report.backups), default=0)
    if not expected_since or snapshot.schedule is None:
        return
    for key, pin in covered_volumes(snapshot.schedule).items():
        if not pin.has_existed or _judges_itself(snapshot.nodes.get(pin.host)):
            continue
        if (pin.began_at if pin.off_site is None else pin.off_site.ts) < expected_since:
            yield snapshot.problem(
                Kind.BACKUP_LATE,
                "warning",
                f"the backup of {key} on {pin.host} is late",
                subject=key,
                nodes=[pin.host],
                remedy=f"Check `systemctl status manor-backup` on {pin.host}, and take a backup.",
                command=("manor", "backup", "now", key),
            )


def _judges_itself(node: NodeInfo | None) -> bool:
    """Return whether the node already reports a backup problem, or reports no backups at all."""
    if node is None or node.report is None or node.state != "alive":
        return False
    return node.report.backups is None or "backup" in node.errors
