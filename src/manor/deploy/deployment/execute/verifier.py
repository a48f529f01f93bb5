"""Observe the result of a change, and so decide its command's exit status.

A change has succeeded once its new instances are ready and stay up, and nothing of what it replaces is in force.
Every change passes the same checks in the same order. A goal only says what they apply to.
Checks import their code on demand, because imports are most of a deployment without a change.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from manor.config.errors import ManorError, visible
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView, fetch_schedule
from manor.deploy.client.timeouts import SETTLES_WITHIN_S, STAYS_UP_S
from manor.deploy.client.wait import QUIET_S, DeadlineExceeded, WaitFailed, retry
from manor.deploy.deployment.execute.served_routes import check_assets_served, check_served, describe_served
from manor.deploy.deployment.execute.silent_nodes import refuse_cut_off_nodes
from manor.deploy.deployment.plan.goal import DATA_IN_PLACE, Goal
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import CallbackDisplay, Session
from manor.http.client import Client
from manor.model.views.services import ServiceStatus

if TYPE_CHECKING:
    from manor.deploy.client.conditions.services import ServicesSettled


def verify_goals(session: Session, goals: Sequence[Goal], *, wait_for_verdict: bool = False) -> None:
    """Wait until the goals hold. Raises ManorError if one does not."""
    _follow_releases(session, goals)
    _check_verdicts(session, goals, wait=wait_for_verdict)
    _check_replication(session, [goal.project for goal in goals if goal.replication])
    for goal in goals:
        _check_services(session, goal)
    _check_routes(session, goals)


def verify_services(
    agent: Client,
    services: Iterable[str],
    say: Callable[[str], None],
    *,
    done: str = DATA_IN_PLACE,
    must_serve: bool = True,
) -> None:
    """Wait until services, named `PROJECT/SERVICE`, are ready and serve their routes. Raises ManorError.

    Jobs pass, and so do services that are stopped or not deployed. `done` begins the error message.
    """
    by_project: dict[str, list[str]] = {}
    for service in services:
        project, _, name = service.partition("/")
        by_project.setdefault(project, []).append(name)
    goals = [
        Goal(project=project, ready=names, served=names, done=done, must_serve=must_serve)
        for project, names in by_project.items()
    ]
    try:
        verify_goals(Session(Connection(agent), CallbackDisplay(say)), goals)
    except DeployFailed as error:
        raise DeployFailed(f"{done}; {error}") from error


def report_unverified(session: Session, goals: Sequence[Goal]) -> None:
    """Say where the results will appear, for a command that does not wait for them."""
    say = session.display.say
    for goal in goals:
        if goal.is_rollback and goal.version is not None:
            from manor.deploy.deployment.execute.rollback_request import report_abandoned_jobs

            report_abandoned_jobs(session.connection.agent, goal.project, goal.version, session.display)
        if goal.shipped_since is not None:
            say(f"{goal.project}: `manor logs {goal.project}` will name any shipped file that is not updated")
    if any(goal.replication and not goal.is_rollback for goal in goals):
        say("`manor storage status` will show when the volumes are as declared")
    if any(goal.routes for goal in goals):
        say("`manor status` will name any port or domain that is not served")


def _follow_releases(session: Session, goals: Sequence[Goal]) -> None:
    targets = {goal.project: goal.version for goal in goals if goal.version is not None}
    if not targets:
        return
    from manor.deploy.deployment.execute.follow import follow_releases
    from manor.deploy.deployment.execute.rollback_request import report_rollback
    from manor.deploy.deployment.execute.shipped_updates import fetch_shipped_notices

    began_at = time.monotonic()
    follow_releases(session, targets)
    for goal in goals:
        if goal.is_rollback:
            report_rollback(session.connection, goal.project, targets[goal.project], began_at, session.display)
        if goal.shipped_since is not None:
            for notice in fetch_shipped_notices(session.connection.agent, goal.project, goal.shipped_since):
                session.display.say(notice)


def _check_verdicts(session: Session, goals: Sequence[Goal], *, wait: bool) -> None:
    targets = {goal.project: goal.judged for goal in goals if goal.judged is not None}
    if not targets:
        return
    from manor.deploy.deployment.execute.verdict_wait import await_verdicts, check_verdicts

    if wait:
        await_verdicts(session, targets, {goal.project: goal.watch_s for goal in goals if goal.watch_s is not None})
    else:
        check_verdicts(session, targets)


def _check_replication(session: Session, projects: Collection[str]) -> None:
    if not projects:
        return
    agent = session.connection.agent
    scheduled = retry(lambda: fetch_schedule(agent), session.note, agent).roles
    parts = [part for name, part in scheduled.items() if name in projects]
    keys = [f"{part.sandbox}/{name}" for part in parts for name in part.volume_options]
    if not keys:
        return
    from manor.deploy.deployment.execute.replicated_volumes import describe_replication, wait_for_volumes
    from manor.model.views.volumes import users_of

    volumes = wait_for_volumes(agent, keys, session.note)
    view = ClusterView.fetch(agent)
    services = {service for key in keys for service in users_of(view.schedule, key)}
    verify_services(agent, sorted(services), session.note, must_serve=False)  # the goal's routes are checked last
    for line in describe_replication(view, keys, volumes):
        session.display.say(line)


def _check_services(session: Session, goal: Goal) -> None:
    if not goal.counts and not goal.ready:
        return
    from manor.deploy.client.conditions.services import ServicesSettled

    services = wait_for_services(session, goal, ServicesSettled(goal.project, goal.counts, goal.ready))
    if stopped := [service.service for service in services if not service.wanted and service.state != "job"]:
        refuse_cut_off_nodes(session.connection, goal.project, stopped, session.is_running)
    for service in services:
        session.display.say(_describe_count(goal, service))


def wait_for_services(session: Session, goal: Goal, settled: ServicesSettled) -> list[ServiceStatus]:
    """Wait until the goal's services have settled, and return those of `counts`. Raises ManorError."""
    if not goal.counts and not goal.ready:
        return []
    try:
        return session.connection.wait(settled, within_s=SETTLES_WITHIN_S, quiet_s=STAYS_UP_S + QUIET_S)
    except WaitFailed as error:
        if settled.culprit is None:
            raise
        raise ManorError(_describe_unsettled(session.connection.agent, goal, settled.culprit, error)) from error


def _describe_unsettled(agent: Client, goal: Goal, service: ServiceStatus, error: WaitFailed) -> str:
    name = f"{service.project}/{service.service}"
    cause = visible(str(error))
    if isinstance(error, DeadlineExceeded) and service.error:
        cause += f": {visible(service.error)}"
    command = "manor status" if service.state == "unplaced" or service.is_held_back else f"manor logs {name}"
    if service.service not in goal.counts:
        return f"{goal.done}, but {name} is not ready: {cause}; see `{command}`"
    from manor.deploy.deployment.execute.last_lines import process_log_lines

    nodes = {instance.node for instance in service.instances}
    lines = process_log_lines(agent, service.project, nodes, [service.service])
    return f"{service.service}: {service.ready} of {service.wanted} ready: {cause}{lines}\nSee `{command}`."


def _describe_count(goal: Goal, service: ServiceStatus) -> str:
    name = f"{service.project}/{service.service}"
    if service.kept_quiet:
        return f"{name}: does not run in a quiet copy"
    if service.state == "job":
        return f"{name}: its schedule is {'paused' if service.manual_count == 0 else 'resumed'}"
    if service.wanted:
        return f"{name}: {service.ready} of {service.wanted} ready"
    if service.state == "completed":
        return f"{name}: completed; `manor restart` runs it again"
    return f"{name}: {'killed' if goal.kill else 'stopped'}"


def _check_routes(session: Session, goals: Sequence[Goal]) -> None:
    declared = [route for goal in goals for route in goal.routes or ()]
    if not declared and any(goal.had_routes for goal in goals):
        from manor.deploy.deployment.execute.ingress_changes import require_withdrawal

        require_withdrawal(session.connection)
    for line in describe_served(session.connection, declared, session.note):
        session.display.say(visible(line))
    for goal in goals:
        if goal.has_assets:
            check_assets_served(session.connection, goal.project, session.warn)
        if goal.routes is not None or (goal.served is not None and not goal.served):
            continue
        try:
            check_served(session.connection, goal.project, session.warn, goal.served)
        except DeployFailed as error:
            if goal.must_serve:
                raise
            session.warn(str(error))
