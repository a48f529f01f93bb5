"""Keep out of a restore the changes that a backup has read after the moment: its time is only when it began."""

from __future__ import annotations

from manor.data.backup.choice.facts import ClusterFacts, RestorePlan, RestoreRequest, RestoreStep
from manor.data.backup.history import UnclearChoice, format_moment
from manor.data.backup.model import END_OF_TIME_MS
from manor.data.backup.protocol import FindLastChange
from manor.data.backup.restore_plan import NoBackup, plan_or_advise, plan_without_advice
from manor.data.backup.snapshots import BackupSnapshot, CompletedFiles, IncrementBackup
from manor.data.volume_operations.backup_nodes import BackupNodes


def plan_without_later_changes(
    nodes: BackupNodes, request: RestoreRequest, facts: ClusterFacts
) -> tuple[RestorePlan, ClusterFacts]:
    """Return a plan, and the facts with the times that it has corrected. Raises like `plan_restore`."""
    planner = _Planner(nodes, facts)
    return plan_or_advise(request, planner.plan), planner.facts


class _Planner:
    def __init__(self, nodes: BackupNodes, facts: ClusterFacts) -> None:
        self.facts = facts
        self._nodes = nodes
        # The keys are ids of snapshots.
        self._last_changes: dict[str, int] = {}

    def plan(self, request: RestoreRequest) -> RestorePlan:
        """Plan, and again if a backup was still reading files at the moment, now dated by its last change."""
        plan = plan_without_advice(request, self.facts)
        while late := self._find_late(plan, request):
            self.facts = self.facts.with_times({id: self._last_changes[id] for id in late.values()})
            try:
                plan = plan_without_advice(request, self.facts)
            except NoBackup:
                plan = RestorePlan()
            for key in late.keys() - {step.volume for step in plan.steps if step.snapshot}:
                nearest = f"the nearest that you can restore is `--at {format_moment(self._last_changes[late[key]])}`"
                raise UnclearChoice(f"the first backup of {key} was still being taken at that moment; {nearest}")
        return plan

    def _find_late(self, plan: RestorePlan, request: RestoreRequest) -> dict[str, str]:
        """Return the ids of the planned backups that have a change from after the moment, by volume."""
        return {step.volume: step.snapshot.id for step in plan.steps if step.snapshot and self._is_late(step, request)}

    def _is_late(self, step: RestoreStep, request: RestoreRequest) -> bool:
        snapshot = step.snapshot
        if snapshot is None or (moment := _moment_of_files(snapshot, request)) is None:
            return False
        # Nothing writes in the pause before a swap. Only the swap itself has changed the top directory since.
        pin = self.facts.pins.get(snapshot.volume)
        if pin is not None and any(kept.stopped_at <= snapshot.time < kept.generation for kept in pin.kept):
            return False
        if snapshot.id not in self._last_changes:
            self._last_changes[snapshot.id] = self._nodes.call(step.node, FindLastChange(snapshot.record())).last_change
        return self._last_changes[snapshot.id] > max(moment, snapshot.recorded_time)


def _moment_of_files(snapshot: BackupSnapshot, request: RestoreRequest) -> int | None:
    """Return the moment after which a continuous backup of files must have no change."""
    if isinstance(snapshot, CompletedFiles):
        return snapshot.later_files.moment
    return request.at if isinstance(snapshot, IncrementBackup) and request.at != END_OF_TIME_MS else None
