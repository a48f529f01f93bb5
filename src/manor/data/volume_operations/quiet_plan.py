"""Decide whether a restore makes a quiet copy, and tell which services then stay stopped."""

from __future__ import annotations

from manor.data.backup.choice.facts import ClusterFacts, RestorePlan
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.source_cluster import find_sign_of_life
from manor.deploy.deployment.state import fetch_visible_release
from manor.model.declaration import Role
from manor.model.quiet_copy import describe_quiet
from manor.model.rules.forecast import role_without_nodes
from manor.model.rules.quiet_copies import find_stopped, new_copy
from manor.model.schedule_parts import Schedule


def copied_project(schedule: Schedule, plan: RestorePlan) -> str:
    """Return the other project whose data a restore takes, or nothing.

    A quiet copy's own backups have the same data. They make it quiet again on a cluster that no longer knows it.
    """
    for step in plan.steps:
        if step.snapshot is None:
            continue
        source, target = (key.partition("/")[0] for key in (step.snapshot.volume, step.volume))
        if source != target:
            return source
        if step.snapshot.copy_of and target not in schedule.cluster.quiet_copies:
            return step.snapshot.copy_of
    return ""


def plan_quiet_copy(access: VolumeAccess, plan: RestorePlan, facts: ClusterFacts) -> None:
    """Set the plan's `copy_of`, and add the warnings about that. Raises ClientError."""
    schedule = access.schedule()
    target = plan.steps[0].volume.partition("/")[0]
    plan.copy_of = copied_project(schedule, plan)
    foreign = (step.snapshot for step in plan.steps if step.snapshot and step.snapshot.cluster != facts.id)
    if not plan.copy_of and (snapshot := next(foreign, None)) is not None:
        if sign := find_sign_of_life(snapshot, facts):
            plan.copy_of = target
            plan.warnings.append(f"{sign}, so this restore is no recovery")
        elif schedule.quiet_source(target) is None:
            plan.warnings.append(
                f"the cluster {snapshot.cluster[:8]} shows no sign of running {target}, so this is a recovery, and the"
                " workers and scheduled jobs will run on its data; for a quiet copy, restore with `-p NAME`"
            )
    if plan.copy_of not in ("", target) and schedule.quiet_source(target) is None:
        replaced = (step.snapshot for step in plan.steps if step.snapshot and step.replaces == "live")
        if any(snapshot.copy_of == target for snapshot in replaced):
            plan.hazards.append(
                f"{plan.copy_of} is a copy of {target}, and would replace its original;"
                f" to renew the copy instead, run `manor backup restore {target} -p {plan.copy_of}`"
            )
    if plan.copy_of:
        plan.warnings += _describe_copy(access, schedule, target, plan.copy_of)


def _describe_copy(access: VolumeAccess, schedule: Schedule, target: str, source: str) -> list[str]:
    lines = [describe_quiet(target, source, verb="becomes")]
    roles = [*schedule.roles_in(source), *schedule.roles_in(target)]
    copy = new_copy(source, filter(None, map(schedule.state_of, roles)))
    for name in schedule.roles_in(target):
        state = schedule.state_of(name)
        if state is None or not state.slots:
            continue
        # Only the leader has the declaration of a role in roles.yaml. None of its daemons runs in a quiet copy.
        stopped = sorted({*state.slots[state.slot].daemons, *state.cron})
        if schedule.role(name).declared_by == "release":
            versions = {slot.version for slot in state.slots.values()}
            releases = {version: fetch_visible_release(access.connection, name, version) for version in versions}
            role = role_without_nodes(name, Role(), state, releases, {})
            role.refresh_role()
            stopped = find_stopped(role, copy)
        if stopped:
            lines.append(f"in {name}, this stops {', '.join(stopped)}")
    return lines
