"""Compare what a command asks for with the cluster, and make its plans.

The planner is imported on demand, because imports are most of a deployment without a change.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec
from msgspec import UNSET, structs
from msgspec.structs import replace

from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView, fetch_schedule
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.plan.release_diff import differs, record_new_values
from manor.deploy.deployment.plan.steps import Action, Plan, ReleaseStep, ServiceStep, Wanted
from manor.deploy.deployment.queries import fetch_role
from manor.deploy.deployment.release import BuiltRelease, DeployFailed
from manor.deploy.deployment.routes import has_routes
from manor.deploy.deployment.state import ProjectState, fetch_state, fetch_visible_release, read_state
from manor.http.client import Client
from manor.model.overtaking import UnchangedDeployment
from manor.model.responses import RoleInfo
from manor.model.views.migrations import pending_jobs


class Change(msgspec.Struct, frozen=True):
    """A project's present and wanted state."""

    state: ProjectState
    wanted: Wanted
    role: RoleInfo = msgspec.field(default_factory=RoleInfo)  # for a deployment or rollback
    built: BuiltRelease | None = None  # of a deployment, even if it runs already
    served: Collection[str] = ()  # services that must be ready and serve afterwards, even if no step changes them
    kill: bool = False  # see `Goal`
    unchanged: UnchangedDeployment | None = None  # what the leader should keep if `built` runs already


def deployment_of(
    reads: Connection, release: BuiltRelease, role: RoleInfo, orphans: Collection[str], *, dry_run: bool = False
) -> Change:
    """Return the change that deploys a built release."""
    if release.has_new_needs or _has_other_images(reads, release, role) or differs(reads.agent, release, role):
        wanted = Wanted(release=release.spec, orphans=tuple(orphans), hazards=release.hazards)
    else:
        wanted = Wanted(migrations=pending_jobs(fetch_schedule(reads), release.name))
        if not (wanted.migrations or (dry_run and release.spec.project)):
            return Change(ProjectState(name=release.name), wanted, role, release)
        if dry_run and release.spec.project:
            wanted = structs.replace(wanted, same_release=release.spec)
    state = fetch_state(reads, release.name, role, release.spec)
    return Change(state, wanted, role, release)


def _has_other_images(reads: Connection, release: BuiltRelease, role: RoleInfo) -> bool:
    """Return whether the stored release shows a difference by itself, which saves `differs` up to three requests."""
    running = fetch_visible_release(reads, release.name, role.destination).services
    built = release.spec.services
    return any(running[name].image != built[name].image for name in running.keys() & built.keys())


def rollback_of(reads: Connection, project: str, version: str | None) -> Change:
    """Return the change that rolls back to a version, by default the one that served before. Raises DeployFailed."""
    from manor.deploy.deployment.plan.rollback_target import is_current, rollback_target

    role = fetch_role(reads, project)
    if version is None and role.rollback_to is None:
        role = _without_setup_releases(reads, project, role)
    target = rollback_target(project, role, version)
    if is_current(role, target):
        return Change(ProjectState(name=project), Wanted(rollback_to=target), role)
    spec = fetch_visible_release(reads, project, target)
    state = fetch_state(reads, project, role, spec)
    is_unchecked = bool(state.volumes) and not (spec and state.release)
    # Only the built-in scheduler names a rollback's target, and its hazards.
    leader_checks = is_unchecked and role.rollback_to is not UNSET
    return Change(state, Wanted(release=spec, rollback_to=target, leader_checks=leader_checks), role)


def _without_setup_releases(reads: Connection, project: str, role: RoleInfo) -> RoleInfo:
    """Leave out the older releases that `manor run` made. No refusal may suggest one: it would stop most services."""
    older = (version for version in role.versions if version != role.version)
    specs = {version: fetch_visible_release(reads, project, version) for version in older}
    setups = {version for version, spec in specs.items() if spec.setup_services is not None}
    return structs.replace(role, versions=[version for version in role.versions if version not in setups])


def make_plans(reads: Connection, changes: Sequence[Change], options: ChangeOptions) -> list[Plan]:
    """Return a plan for each change, with all that executing and verifying it need. Raises DeployFailed."""
    if options.allow_empty:
        changes = _with_permission(changes, options.allow_empty)
    changes = [_with_restarted_release(reads, change) for change in changes]
    plans = [_plan(change) for change in changes]
    is_repeated = all(plan.is_empty for plan in plans)
    completed = []
    for change, plan in zip(changes, plans, strict=True):
        if plan.release is not None:
            completed.append(structs.replace(plan, release=_release_step(change, plan, plan.release)))
        elif change.wanted.rollback_to is not None:
            step = _release_step(change, plan, ReleaseStep(rollback_to=change.wanted.rollback_to))
            completed.append(structs.replace(plan, done_release=step))
        elif change.built is not None:
            completed.append(
                structs.replace(plan, done_release=_running_step(change, options, is_repeated=is_repeated))
            )
        else:
            completed.append(_with_served(plan, change.served))
    return completed


def _with_permission(changes: Sequence[Change], services: Sequence[str]) -> list[Change]:
    """Add `--allow-empty` to the changes of release. Raises DeployFailed for a name that none of them has."""
    specs = [change.wanted.release if change.built is None else change.built.spec for change in changes]
    known = {name for spec in specs if spec for name in spec.daemons}
    unknown = [service for service in services if service not in known]
    if unknown and all(specs):
        raise DeployFailed(f"--allow-empty: there is no service `{unknown[0]}`; known are {', '.join(sorted(known))}")
    return [
        change
        if change.wanted.release is None
        else replace(change, wanted=structs.replace(change.wanted, may_start_empty=tuple(services)))
        for change in changes
    ]


def _release_step(change: Change, plan: Plan, step: ReleaseStep) -> ReleaseStep:
    running = change.state.release
    step = structs.replace(step, role=change.role, had_routes=has_routes(running))
    if change.built is None:  # a release that the node does not show may have routes
        return structs.replace(step, version=step.rollback_to, had_routes=step.had_routes or not running)
    from manor.deploy.deployment.plan.guarantees import record_shown

    spec = record_shown(change.state, record_new_values(change.built, running), plan.guarantees)
    return structs.replace(step, built=change.built.with_spec(spec))


def _running_step(change: Change, options: ChangeOptions, *, is_repeated: bool) -> ReleaseStep:
    """Return the step of a built release that runs already. `is_repeated`: the command changes nothing else either."""
    role = change.role
    step = ReleaseStep(
        built=change.built, role=role, had_routes=has_routes(change.state.release), unchanged=change.unchanged
    )
    if change.wanted.migrations:
        return structs.replace(step, version=role.destination)
    if not is_repeated:
        return step
    is_worse = role.verdict is not None and role.verdict.outcome == "worse"
    judged = role.version if is_worse or options.wait_for_verdict else None
    return structs.replace(step, version=role.unsettled_version, judged=judged)


def _with_served(plan: Plan, served: Collection[str]) -> Plan:
    planned = {step.service for step in (*plan.services, *plan.done_services)}
    started = [ServiceStep(Action.START, service) for service in served if service not in planned]
    return structs.replace(plan, done_services=(*plan.done_services, *started))


def describe_restore(agent: Client, keys: Collection[str]) -> list[str]:
    """Return the plan's lines for the services that stop while volumes, named `SANDBOX/NAME`, get other content."""
    view = ClusterView.fetch(agent)
    lines = []
    for project, role in view.projects.items():
        prefix = f"{role.sandbox}/"
        volumes = tuple(key.removeprefix(prefix) for key in keys if key.startswith(prefix))
        if volumes:
            plan = _plan(Change(read_state(view, project), Wanted(restored=volumes)))
            lines += [f"{project}: would {step.describe()}" for step in plan.services]
    return lines


def _with_restarted_release(reads: Connection, change: Change) -> Change:
    """Add the running release to a restart. It decides the order, and which services restart too."""
    state = change.state
    if not change.wanted.restarted or state.slot is None:
        return change
    release = fetch_visible_release(reads, state.name, state.slot.version)
    return replace(change, state=structs.replace(state, release=release))


def _plan(change: Change) -> Plan:
    if change.wanted == Wanted():
        return Plan(change.state.name)
    from manor.deploy.deployment.plan.planner import make_plan

    return make_plan(change.state, change.wanted)
