"""The path of every change to a project: plan, show, execute, verify.

The planner and the delivery are imported on demand, because imports are most of a deployment without a change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

import msgspec

from manor.client.connection import Connection
from manor.config.errors import visible
from manor.delivery.progress import end_rows, show_row, show_step
from manor.deployment.options import ChangeOptions
from manor.deployment.plan import Action, Plan, Wanted
from manor.deployment.project_state import ProjectState, fetch_metadata, fetch_state, read_state
from manor.deployment.published_routes import has_routes, routes_of
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.release_diff import describe_uploads, differs
from manor.deployment.rollback import (
    dismiss_rollback,
    is_current,
    leader_checks_volumes,
    rollback_target,
    start_rollback,
)
from manor.deployment.safeguard import OnHazard, choose_reaction, confirm_hazards
from manor.deployment.scaling import send_counts, wait_for_images
from manor.deployment.services import ClusterView, schedule_of
from manor.deployment.session import Session
from manor.deployment.silent_nodes import require_managed_nodes, warn_of_silent_nodes
from manor.deployment.stored_release import fetch_role, fetch_roles
from manor.deployment.updates import begin, restart_service
from manor.deployment.verifier import Goal, report_unverified, verify
from manor.http.client import Client, ClientError
from manor.model.documents import convert_leniently
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo
from manor.model.views.migrations import pending_jobs


@dataclass(frozen=True)
class Change:
    """A project's present and wanted state, and what executing and verifying need besides."""

    state: ProjectState
    wanted: Wanted
    role: RoleInfo = field(default_factory=RoleInfo)  # for a deployment or rollback
    built: BuiltRelease | None = None  # of a deployment, even if it runs already
    served: Collection[str] = ()  # if the release stays: the services whose routes must work afterwards
    kill: Callable[[ClusterView, str], None] | None = None  # see `Goal`
    ready: Collection[str] = ()  # services that must be ready afterwards, even if they do not change

    def __post_init__(self) -> None:
        if isinstance(self.role, Mapping):  # released callers pass a document
            object.__setattr__(self, "role", convert_leniently(self.role, RoleInfo))


def deployment_of(
    reads: Connection, release: BuiltRelease, role: RoleInfo, orphans: Collection[str], *, dry_run: bool = False
) -> Change:
    """Return the change that deploys a built release."""
    if release.has_new_needs or differs(reads.agent, release, role):
        wanted = Wanted(release=release.spec, orphans=tuple(orphans), hazards=release.hazards)
    else:
        wanted = Wanted(migrations=pending_jobs(schedule_of(reads.get("/v1/schedule")), release.name))
        if not (dry_run and release.spec.project):
            return Change(ProjectState(name=release.name), wanted, role, release)
        wanted = msgspec.structs.replace(wanted, same_release=release.spec)
    state = fetch_state(reads, release.name, role, release.spec)
    return Change(state, wanted, role, release)


def rollback_of(reads: Connection, project: str, version: str | None, *, dry_run: bool = False) -> Change:
    """Return the change that rolls back to a version, by default the one that served before. Raises DeployFailed."""
    role = fetch_role(reads, project)
    target = rollback_target(project, role, version)
    if is_current(role, target):
        return Change(ProjectState(name=project), Wanted(rollback_to=target), role)
    spec = ReleaseSpec.read(fetch_metadata(reads, project, target))
    state = fetch_state(reads, project, role, spec)
    is_unchecked = bool(state.volumes) and not (spec and state.release)
    leader_checks = is_unchecked and not dry_run and leader_checks_volumes(reads, role)
    return Change(state, Wanted(release=spec, rollback_to=target, leader_checks=leader_checks), role)


def apply_changes(
    session: Session,
    changes: Sequence[Change],
    options: ChangeOptions,
    *,
    unconfirmed: Sequence[str] = (),
    on_accepted: Callable[[Sequence[Plan]], None] = lambda _: None,
    on_delivered: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    """Plan, show, execute and verify, and return the new versions by project. Raises ManorError.

    Nothing changes before all plans are accepted. There is one question, which includes the `unconfirmed` hazards that
    were found before the build. `on_accepted` runs the steps that need a login on the nodes. `on_delivered` is
    called once the built images are no longer needed, before any wait for the cluster.
    """
    if options.dry_run:
        changes = [_with_restarted_release(session.reads, change) for change in changes]
    plans = [_plan(change) for change in changes]
    for change, plan in zip(changes, plans, strict=True):
        if plan.release is not None and not (options.dry_run or options.no_follow):
            outcome = "nothing was deployed" if change.built else "nothing was rolled back"
            require_managed_nodes(session.reads, plan.project, change.state.nodes, outcome)
    _show(session, changes, plans, options, unconfirmed)
    if options.dry_run:
        return {}
    on_accepted(plans)
    published = _deliver(session, changes, plans, options.version)
    changes = [replace(change, built=published.get(change.state.name, change.built)) for change in changes]
    on_delivered()
    for change, plan in zip(changes, plans, strict=True):
        _execute(session, change, plan, options)
    is_repeated = all(plan.is_empty for plan in plans)
    if is_repeated:
        _report_unchanged(session, {change.state.name: change.role for change in changes if change.built})
    goals = [_goal(change, options, is_repeated=is_repeated) for change in changes]
    if options.no_follow:
        report_unverified(session, goals)
    else:
        _verify(session, changes, goals, options)
    return {name: release.version for name, release in published.items()}


def _verify(session: Session, changes: Sequence[Change], goals: Sequence[Goal], options: ChangeOptions) -> None:
    try:
        verify(session, goals, wait_for_verdict=options.wait_for_verdict)
    except DeployFailed as error:
        advice = [line for change in changes for line in _advise_after_failure(session.agent, change)]
        if advice:
            raise DeployFailed("\n".join([str(error), *advice])) from error
        raise
    changed = [goal.project for goal in goals if goal.version or goal.counts or goal.ready]
    warn_of_silent_nodes(session.agent, changed, session.warn)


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
    """Add the running release to a restart, whose order depends on which mounts are read-only."""
    state = change.state
    if not change.wanted.restarted or state.slot is None:
        return change
    release = ReleaseSpec.read(fetch_metadata(reads, state.name, state.slot.version))
    return replace(change, state=msgspec.structs.replace(state, release=release))


def _plan(change: Change) -> Plan:
    if change.wanted == Wanted():
        return Plan(change.state.name)
    from manor.deployment.planner import make_plan

    return make_plan(change.state, change.wanted)


def _show(
    session: Session,
    changes: Sequence[Change],
    plans: Sequence[Plan],
    options: ChangeOptions,
    unconfirmed: Sequence[str],
) -> None:
    """Print the hazards, and the steps in a dry run or before a question. Raises DeployFailed unless they may run."""
    reaction = choose_reaction(strict=options.strict, may_ask=options.may_ask)
    hazards = [visible(f"{plan.project}: {hazard.message}") for plan in plans for hazard in plan.hazards]
    hazards = [*unconfirmed, *hazards]
    for change, plan in zip(changes, plans, strict=True):
        if plan.is_empty and change.wanted.rollback_to is not None:
            show_row(session.display, plan.project, f"{change.wanted.rollback_to} is the current release already")
    if options.dry_run:
        end_rows(session.display)
    if options.dry_run or (hazards and reaction is OnHazard.ASK):
        for line in _describe(session.agent, changes, plans):
            session.display.say(line)
    for change, plan in zip(changes, plans, strict=True):
        if plan.guarantees:
            _show_guarantees(session, change, plan, always=options.dry_run)
    confirm_hazards(hazards, reaction, session.note, is_deployment=any(change.built for change in changes))


def _show_guarantees(session: Session, change: Change, plan: Plan, *, always: bool) -> None:
    from manor.deployment.guarantees import are_news, describe_guarantees

    if always or are_news(change.state, plan.guarantees):
        for line in describe_guarantees(plan.project, plan.guarantees):
            session.display.say(visible(line))


def _advise_after_failure(agent: Client, change: Change) -> list[str]:
    from manor.deployment.guarantees import advise_on_overlap

    release = change.built
    if release is None or change.wanted.release is None or not change.state.declares_itself:
        return []
    try:
        role = fetch_role(agent, release.name)
    except ClientError:  # the failure itself matters more
        return []
    failure = role.failed_versions.get(release.version)
    return [] if failure is None else list(advise_on_overlap(change.state, release.spec, failure))


def _describe(agent: Client, changes: Sequence[Change], plans: Sequence[Plan]) -> Iterator[str]:
    if all(plan.is_empty for plan in plans):
        yield "nothing has changed" if any(change.built for change in changes) else "nothing would change"
    for change, plan in zip(changes, plans, strict=True):
        if change.built is not None and not plan.is_empty:
            yield from (f"{plan.project}: {line}" for line in describe_uploads(agent, change.built))
        yield from (f"{plan.project}: {line}" for line in plan.describe())


def _deliver(
    session: Session, changes: Sequence[Change], plans: Sequence[Plan], version: str | None
) -> dict[str, BuiltRelease]:
    """Upload and publish the new releases, and return them with their versions, by project."""
    new = [(change, plan) for change, plan in zip(changes, plans, strict=True) if change.built and plan.release]
    if not new:
        return {}
    from manor.deployment.guarantees import record_shown
    from manor.deployment.upload import deliver_all, next_version

    assert session.cluster is not None
    roles = fetch_roles(session.reads)
    numbered = {plan.project: roles[plan.project] for _, plan in new if plan.project in roles}
    if any(role.declared_by != "release" for role in numbered.values()):
        numbered = roles  # roles.yaml may link roles, and versions of one name then roll back together
    name = version or next_version(numbered, datetime.now(UTC))
    releases = []
    for change, plan in new:
        assert change.built is not None
        spec = record_shown(change.state, change.built.spec, plan.guarantees)
        releases.append(change.built.with_spec(spec).with_version(name))
        show_step(session.display, plan.project, "uploading")
    published = deliver_all(session.cluster, session.agent, releases, roles, session.display, renumber=not version)
    return {release.name: release for release in published}


def _execute(session: Session, change: Change, plan: Plan, options: ChangeOptions) -> None:
    agent = session.agent
    display = session.display
    if plan.release is not None and plan.release.rollback_to is not None:
        start_rollback(
            agent,
            plan.project,
            change.role,
            plan.release.rollback_to,
            display,
            is_named=options.version is not None,
            accepted=[hazard.message for hazard in plan.hazards],
            confirm=partial(_confirm_leader_hazards, session, plan.project, options),
        )
    elif plan.release is not None:
        assert change.built is not None
        show_step(display, plan.project, f"deploying {change.built.version}")
        begin(agent, change.built, display)
    elif change.wanted.migrations:
        from manor.deployment.migrations import finish_migrations, start_migrations

        start_migrations(session, plan.project, str(change.role.destination))
        if not options.no_follow:
            finish_migrations(session, plan.project, change.wanted.migrations)
    counts = change.wanted.counts  # also those that seem set: only the leader knows, and repeating one is harmless
    if any(count != 0 for count in counts.values()):
        wait_for_images(agent, plan.project, counts, session.note)
    send_counts(agent, plan.project, counts)
    for step in plan.services:
        if step.action is Action.RESTART:
            restart_service(agent, plan.project, step.service, session.note)
            display.say(f"{plan.project}/{step.service} is restarted")


def _confirm_leader_hazards(session: Session, project: str, options: ChangeOptions, hazards: list[str]) -> None:
    reaction = choose_reaction(strict=options.strict, may_ask=options.may_ask)
    lines = [visible(f"{project}: {hazard}") for hazard in hazards]
    confirm_hazards(lines, reaction, session.note, is_deployment=False)


def _report_unchanged(session: Session, roles: Mapping[str, RoleInfo]) -> None:
    """Say that these roles run the built release already, unless it is still being rolled out."""
    if not roles or any(role.update_target for role in roles.values()):
        return
    end_rows(session.display)
    session.display.say("nothing has changed")
    for name, role in roles.items():
        if role.waits_for:
            session.warn(f"{name} still waits for {role.waits_for}; see `manor status`")
        elif role.ready < role.wanted:
            session.warn(f"{name} has only {role.ready} of {role.wanted} instances ready; see `manor status`")
        dismiss_rollback(session.agent, name, role, session.display)


def _goal(change: Change, options: ChangeOptions, *, is_repeated: bool) -> Goal:
    """Return what to verify. An empty plan has a goal too, so that repeating a failed command fails again."""
    project = change.state.name
    wanted = change.wanted
    if change.built is not None:
        return _deployment_goal(change, change.built, options, is_repeated=is_repeated)
    if wanted.rollback_to is not None:
        return Goal(
            project=project,
            version=wanted.rollback_to,
            is_rollback=True,
            replication=True,
            had_routes=not change.state.release or has_routes(change.state.release),
        )
    return Goal(
        project=project,
        counts=wanted.counts,
        kill=change.kill,
        ready=(*wanted.restarted, *change.ready),
        done="the restart is over" if wanted.restarted else "it was started already",
        served=change.served,
    )


def _deployment_goal(change: Change, release: BuiltRelease, options: ChangeOptions, *, is_repeated: bool) -> Goal:
    role = change.role
    version = None
    if change.wanted.release is not None:
        version = release.version
    elif change.wanted.migrations:
        version = role.destination
    elif is_repeated:
        version = role.unsettled_version
    judged = version
    is_worse = role.verdict is not None and role.verdict.outcome == "worse"
    if judged is None and is_repeated and (is_worse or options.wait_for_verdict):
        judged = role.version
    watch_s = None
    if options.wait_for_verdict:
        from manor.deployment.verdicts import watch_seconds

        watch_s = watch_seconds([release]).get(release.name)
    return Goal(
        project=release.name,
        version=version,
        shipped_since=release.begun if version and release.spec.shipped_volumes else None,
        judged=judged,
        watch_s=watch_s,
        replication=bool(release.spec.declared("volumes")),
        had_routes=has_routes(change.state.release),
        routes=() if role.is_in_roles_file else routes_of(release),
    )
