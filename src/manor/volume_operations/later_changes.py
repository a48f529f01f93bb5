"""Keep out of a restore the changes that a backup has read after the moment: its time is only when it began."""

from __future__ import annotations

from collections.abc import Iterator

from manor.backup.history import UnclearChoice, format_moment
from manor.backup.model import END_OF_TIME_MS, BackupSnapshot
from manor.backup.protocol import Request
from manor.backup.restore_plan import ClusterFacts, NoBackup, RestorePlan, RestoreRequest, RestoreStep, plan_restore
from manor.provision.remote import NodeTooOld
from manor.volume_operations.backup_nodes import BackupNodes


def plan_without_later_changes(
    nodes: BackupNodes, request: RestoreRequest, facts: ClusterFacts
) -> tuple[RestorePlan, ClusterFacts]:
    """Plan the restore, and again if a backup was still reading files at the moment, now dated by its last change."""
    checked: set[str] = set()
    plan = plan_restore(request, facts)
    while late := list(_find_later_changes(nodes, request, plan, checked)):
        facts = facts.with_times({step.snapshot.id: time for step, time in late if step.snapshot is not None})
        try:
            plan = plan_restore(request, facts)
        except NoBackup:
            plan = RestorePlan()
        for step, time in late:
            if not any(other.volume == step.volume and other.snapshot for other in plan.steps):
                raise UnclearChoice(
                    f"the first backup of {step.volume} was still being taken at that moment;"
                    f" the nearest that you can restore is `--at {format_moment(time)}`"
                )
    return plan, facts


def _find_later_changes(
    nodes: BackupNodes, request: RestoreRequest, plan: RestorePlan, checked: set[str]
) -> Iterator[tuple[RestoreStep, int]]:
    """Yield the steps whose backup has a change from after the moment, with its time. Add their ids to `checked`."""
    for step in plan.steps:
        snapshot = step.snapshot
        if snapshot is None or (moment := _moment_of_files(snapshot, request)) is None or snapshot.id in checked:
            continue
        checked.add(snapshot.id)
        try:
            changed_at = nodes.call(step.node, Request(operation="last-change", snapshot=snapshot)).last_change
        except NodeTooOld:
            risk = f"{step.volume} may get files from after the moment"
            nodes.transfer.say(f"warning: {step.node} has an older manor, so {risk}; run `manor setup` first")
            continue
        if changed_at > moment:
            yield step, changed_at


def _moment_of_files(snapshot: BackupSnapshot, request: RestoreRequest) -> int | None:
    """Return the moment after which a continuous backup of files must have no change."""
    if snapshot.later_files is not None:
        return snapshot.later_files.moment
    is_increment = snapshot.is_continuous and snapshot.replay is None
    return request.at if is_increment and request.at != END_OF_TIME_MS else None
