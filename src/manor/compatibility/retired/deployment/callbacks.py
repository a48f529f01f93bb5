"""The released steps of a change, which took callbacks, and hazards as plain lines."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Any

from manor.cli.projects.changes import open_session
from manor.cli.runner import Context
from manor.client.conditions.services import ServicesSettled
from manor.client.connection import Connection
from manor.client.snapshot import ClusterSnapshot
from manor.client.wait import Outcome, Say, to_stderr
from manor.delivery.progress import Display
from manor.deployment.change import confirm_plans, new_versions, verify_plans, warning_of_disruptions
from manor.deployment.execute.executor import deliver_releases, execute_plans
from manor.deployment.execute.rollback import request_rollback
from manor.deployment.execute.verifier import verify_goals, wait_for_services
from manor.deployment.findings import Review
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.goal import Goal
from manor.deployment.plan.requests import Change, make_plans
from manor.deployment.plan.review import present_plans
from manor.deployment.plan.steps import Plan
from manor.deployment.session import CallbackDisplay, Session
from manor.findings import Finding, Severity
from manor.http.client import Client
from manor.model.responses import RoleInfo
from manor.model.views.services import ServiceStatus
from manor.volume_operations.password_check import check_logins


class OnHazard(Enum):
    ASK = auto()
    ASK_LATER = auto()
    WARN = auto()
    REFUSE = auto()


def choose_reaction(*, strict: bool, may_ask: bool) -> OnHazard:
    if strict:
        return OnHazard.REFUSE
    return OnHazard.ASK if Review.of(ChangeOptions(yes=not may_ask), print).asks else OnHazard.WARN


def confirm_hazards(found: list[str], reaction: OnHazard, say: Callable[[str], None], *, is_deployment: bool) -> None:
    review = Review(say, reaction is OnHazard.REFUSE, reaction is not OnHazard.WARN, is_deployment)
    review.collect(Finding(Severity.HAZARD, message) for message in found)
    review.confirm()


def check_passwords(session: Session, changes: Sequence[Change], options: ChangeOptions) -> list[str]:
    review = Review(print)
    review.collect(check_logins(session, changes, options))
    return [hazard.message for hazard in review.unconfirmed]


def _review(session: Session, changes: Sequence[Change], options: ChangeOptions, hazards: Sequence[str]) -> Review:
    review = Review.of(options, session.note, is_deployment=any(change.built for change in changes))
    review.collect(Finding(Severity.HAZARD, message) for message in hazards)
    return review


def review_plans(
    session: Session,
    changes: Sequence[Change],
    plans: Sequence[Plan],
    options: ChangeOptions,
    unconfirmed: Sequence[str],
) -> None:
    present_plans(session, changes, plans, options, _review(session, changes, options, unconfirmed))


def apply_changes(
    session: Session,
    changes: Sequence[Change],
    options: ChangeOptions,
    *,
    unconfirmed: Sequence[str] = (),
    on_accepted: Callable[[Sequence[Plan]], None] = lambda _: None,
    on_delivered: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    plans = make_plans(session.connection, changes, options)
    confirm_plans(session, changes, plans, options, _review(session, changes, options, unconfirmed))
    if options.dry_run:
        return {}
    on_accepted(plans)
    plans = deliver_releases(session, plans, options.version)
    on_delivered()
    with warning_of_disruptions(session, plans):
        execute_plans(session, plans, options)
        for change, plan in zip(changes, plans, strict=True):
            if change.kill and not options.no_follow:
                _settle(session, plan.goal, change.kill)
        verify_plans(session, changes, plans, options)
    return new_versions(plans)


def change_services(context: Context, change: Change, first: Callable[[], None] = lambda: None) -> None:
    apply_changes(open_session(context), [change], ChangeOptions.of(context.options), on_accepted=lambda _: first())


def verify(session: Session, goals: Sequence[Goal], *, wait_for_verdict: bool = False) -> None:
    for goal in goals:
        if goal.kill:
            _settle(session, goal, goal.kill)
    verify_goals(session, goals, wait_for_verdict=wait_for_verdict)


def settled_services(agent: Client, goal: Goal, say: Say = to_stderr) -> Iterable[ServiceStatus]:
    return _settle(Session(Connection(agent), CallbackDisplay(say)), goal, goal.kill)


def _settle(session: Session, goal: Goal, kill: Any) -> list[ServiceStatus]:
    """Wait for a goal's services. A released `kill` is a function, which gets each view and service meanwhile."""

    class Killed(ServicesSettled):
        def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[ServiceStatus]]:
            if callable(kill) and goal.project in snapshot.view.projects:
                for service in goal.counts:
                    kill(snapshot.view, service)
            return super().__call__(snapshot)

    return wait_for_services(session, goal, Killed(goal.project, goal.counts, goal.ready))


def start_rollback(
    agent: Client,
    name: str,
    role: RoleInfo,
    target: str,
    display: Display,
    *,
    is_named: bool,
    accepted: Sequence[str] = (),
    confirm: Callable[[list[str]], None] = lambda _: None,
    allow_empty: Sequence[str] = (),
) -> None:
    session = Session(Connection(agent), display)
    options = ChangeOptions(version=target if is_named else None, allow_empty=allow_empty)
    while unseen := request_rollback(session, name, role, target, options, accepted):
        confirm(unseen)
        accepted = [*accepted, *unseen]
