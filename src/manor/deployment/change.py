"""The path of every change to a project: plan, review, execute, verify."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from importlib import import_module

from msgspec.structs import replace

from manor.client.failed_requests import warning_of_failed_requests
from manor.client.killed_servers import warning_of_kills
from manor.deployment.execute.executor import deliver_releases, execute, report_unchanged
from manor.deployment.execute.silent_nodes import require_managed_nodes, warn_of_silent_nodes
from manor.deployment.execute.verifier import report_unverified, verify
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.requests import Change, make_plans
from manor.deployment.plan.review import review_plans
from manor.deployment.plan.steps import Action, Plan
from manor.deployment.queries import fetch_role
from manor.deployment.release import DeployFailed
from manor.deployment.session import Session
from manor.deployment.state import ProjectState
from manor.http.client import Client, ClientError
from manor.kernel.startup import importing


def preload_steps() -> None:
    """Import what only a new release needs. A command calls this while it waits for a build."""
    with importing():
        for module in ("plan.planner", "plan.guarantees", "execute.upload", "execute.follow", "execute.verdicts"):
            import_module(f"manor.deployment.{module}")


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
    plans = make_plans(session.connection, changes, options)
    for change, plan in zip(changes, plans, strict=True):
        if plan.release is not None and not (options.dry_run or options.no_follow):
            outcome = "nothing was deployed" if change.built else "nothing was rolled back"
            require_managed_nodes(session.connection, plan.project, change.state.nodes, outcome)
        elif (restarted := plan.services_to(Action.RESTART)) and plan.release is None:
            require_managed_nodes(
                session.connection, plan.project, change.state.nodes, "nothing was restarted", restarted
            )
    review_plans(session, changes, plans, options, unconfirmed)
    if options.dry_run:
        return {}
    on_accepted(plans)
    plans = deliver_releases(session, plans, options.version)
    on_delivered()
    with contextlib.ExitStack() as warnings:
        if not all(plan.is_empty for plan in plans):
            warnings.enter_context(warning_of_kills(session.connection, session.note))
        if replaced := [plan.project for plan in plans if plan.release or plan.services_to(Action.RESTART)]:
            warnings.enter_context(warning_of_failed_requests(session.connection, replaced, session.warn))
        for plan in plans:
            execute(session, plan, options)
        report_unchanged(session, plans)
        if options.no_follow:
            report_unverified(session, [plan.goal for plan in plans])
        else:
            _verify(session, changes, plans, options)
    return {plan.project: plan.release.version for plan in plans if plan.release and plan.release.version}


def _verify(session: Session, changes: Sequence[Change], plans: Sequence[Plan], options: ChangeOptions) -> None:
    pairs = list(zip(changes, plans, strict=True))
    goals = [replace(plan.goal, kill=change.kill) for change, plan in pairs]
    try:
        verify(session, goals, wait_for_verdict=options.wait_for_verdict)
    except DeployFailed as error:
        advice = [
            line
            for change, plan in pairs
            for line in _advise_after_failure(session.connection.agent, change.state, plan)
        ]
        if advice:
            raise DeployFailed("\n".join([str(error), *advice])) from error
        raise
    changed = [goal.project for goal in goals if goal.version or goal.counts or goal.ready]
    warn_of_silent_nodes(
        session.connection.agent, changed, session.warn
    )  # the connection has the nodes from before the change


def _advise_after_failure(agent: Client, state: ProjectState, plan: Plan) -> list[str]:
    from manor.deployment.plan.guarantees import advise_on_overlap

    release = None if plan.release is None else plan.release.built
    if release is None or not state.declares_itself:
        return []
    try:
        role = fetch_role(agent, release.name)
    except ClientError:  # the failure itself matters more
        return []
    failure = role.failed_versions.get(release.version)
    return [] if failure is None else list(advise_on_overlap(state, release.spec, failure))
