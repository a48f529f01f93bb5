"""Follow a rollout to its end: give the cluster's snapshots to `Rollout`, and show its events."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from manor.config.errors import visible
from manor.deploy.client import changes
from manor.deploy.client.conditions.progress_rows import Row
from manor.deploy.client.conditions.reports import unmanaged_nodes
from manor.deploy.client.conditions.rollout import Observation, Rollout, Trouble
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import LEADER_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting, now
from manor.deploy.deployment.execute.last_lines import process_log_lines
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import Session
from manor.http.agent_clock import cluster_time
from manor.image_delivery.progress import JsonDisplay, end_rows, show_results, show_row, show_transient
from manor.model.responses import Kind, RoleInfo

STARTED_WITHIN_S: Final = 5.0  # before it is followed, a rollout may have run its first processes
INSTANCES_EVERY_S: Final = 2.0  # the list covers the whole cluster, so it is fetched sooner only after a change
POLL_S: Final = 0.25


def follow_releases(session: Session, targets: Mapping[str, str]) -> None:
    """Wait until every project runs its version. Raises DeployFailed if one is rolled back or does not come up."""
    results = session.connection.wait(
        _Follower(session, targets),
        within_s=math.inf,
        every_s=POLL_S,
        unknown_within_s=LEADER_WITHIN_S,
        error=DeployFailed,
        wake_on_schedule=True,
    )
    show_results(session.display, {name: results[name] for name in targets})
    session.display.done({"roles": dict(targets)})


class _Follower:
    """The condition of `follow_releases`. It is done with a line for each project."""

    def __init__(self, session: Session, targets: Mapping[str, str]) -> None:
        self._session = session
        self._targets = targets
        self._rollout = Rollout(targets, now())
        self._is_json = isinstance(session.display, JsonDisplay)  # its rows are projects
        self._listed = Observation(-math.inf, {})  # the last one with instances
        self._since_ms = int(1000 * (cluster_time() - STARTED_WITHIN_S))

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[dict[str, str]]:
        seen = self._observe(snapshot)
        events = self._rollout.observe(seen)
        for name in self._rollout.results:
            changes.made(name, f"{name} runs {self._targets[name]}")
        for event in events:
            if isinstance(event, Row):
                self._show(event)
                continue
            text = self._explain(event, seen.roles.get(event.role) or RoleInfo())
            if event.is_final:
                changes.forget(event.role)  # the text says what runs
                end_rows(self._session.display, {event.role: "failed"})
                return Failed(text)
            self._session.display.say(text)
        if self._rollout.left:
            return Waiting(f"the rollout of {', '.join(self._rollout.left)}", is_shown=True)
        return Done(self._rollout.results)

    def _observe(self, snapshot: ClusterSnapshot) -> Observation:
        roles = {name: role for name, role in snapshot.roles.items() if name in self._targets}
        problems = snapshot.problems
        snapshot.require_leader()
        has_unmanaged = any(problem.kind == Kind.NODE_UNMANAGED for problem in problems)
        unmanaged = unmanaged_nodes(snapshot.brief_nodes) if has_unmanaged else set()
        if self._is_json or (roles == self._listed.roles and snapshot.now - self._listed.now <= INSTANCES_EVERY_S):
            return Observation(snapshot.now, roles, problems, None, unmanaged)
        self._listed = Observation(snapshot.now, roles, problems, snapshot.instances, unmanaged)
        return self._listed

    def _show(self, row: Row) -> None:
        display = self._session.display
        if row.is_detail:
            display.node(row.name, visible(row.text), row.percent)
        elif row.is_transient:
            show_transient(display, row.name, visible(row.text))
        elif not self._is_json or row.name in self._targets:
            show_row(display, row.name, visible(row.text))

    def _explain(self, trouble: Trouble, role: RoleInfo) -> str:
        cause = "\n".join(map(visible, trouble.cause.splitlines()))
        lines = process_log_lines(
            self._session.connection.agent, trouble.role, role.nodes, trouble.processes, self._since_ms
        )
        lines += "".join(f"\n    {visible(symptom)}" for symptom in trouble.symptoms)
        warning = self._check_schema(trouble.role, role) if trouble.is_final else None
        return "\n".join(filter(None, [f"{trouble.role}: {cause}{lines}", trouble.remedy, warning]))

    def _check_schema(self, project: str, role: RoleInfo) -> str | None:
        """Return a warning about the data that a rollback leaves, as when the old instances have run throughout."""
        from manor.deploy.deployment.plan.schema_change import describe_leftover_migration

        target = self._targets[project]
        if target not in role.failed_versions or role.destination is None or role.destination == target:
            return None
        warning = describe_leftover_migration(self._session.connection.agent, project, role.destination)
        return warning and visible(warning)
