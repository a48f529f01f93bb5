"""Turn the steps of one plan into actions of the scheduler."""

from __future__ import annotations

from manor.deploy.client import changes
from manor.deploy.deployment.execute.rollback_request import request_rollback
from manor.deploy.deployment.execute.scaling import send_counts, wait_for_images
from manor.deploy.deployment.execute.updates import (
    announce_update,
    begin,
    describe_continuing,
    permit_empty,
    restart_service,
)
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.plan.review import hazards_of
from manor.deploy.deployment.plan.steps import Action, Plan, ReleaseStep
from manor.deploy.deployment.session import Session
from manor.image_delivery.progress import show_step


def execute(session: Session, plan: Plan, options: ChangeOptions) -> None:
    """Send a plan's steps to the scheduler. Raises ManorError."""
    connection = session.connection
    if plan.release is None and plan.goal.version is not None:  # an earlier command has begun it
        changes.made(plan.project, describe_continuing(plan.project, plan.goal.version))
    if plan.release is None and plan.done_release is not None and (version := plan.done_release.role.destination):
        permit_empty(connection, plan.project, version, options.allow_empty)
    if plan.release is not None and plan.release.built is not None:
        show_step(session.display, plan.project, f"deploying {plan.release.version}")
        if plan.release.is_started:
            announce_update(plan.project, plan.release.built.version, session.display)
        else:
            begin(connection, plan.release.built, session.display, options.allow_empty)
    elif plan.release is not None:
        _roll_back(session, plan, plan.release, options)
    elif plan.done_release is not None and (jobs := plan.services_to(Action.RUN_JOB)):
        from manor.deploy.deployment.execute.migrations import finish_migrations, start_migrations

        start_migrations(session, plan.project, str(plan.done_release.version))
        if not options.no_follow:
            finish_migrations(session, plan.project, jobs)
    if any(count != 0 for count in plan.counts.values()):
        wait_for_images(connection, plan.project, plan.counts, session.note)
    send_counts(connection, plan.project, plan.counts, removes=plan.removes_instances)
    for service in plan.services_to(Action.RESTART):
        restart_service(connection, plan.project, service, session.note)
        session.display.say(f"{plan.project}/{service} is restarted")
    for service in plan.services_to(Action.REPLACE) if plan.release is None else ():
        name = f"{plan.project}/{service}"
        changes.made(name, f"{name} is restarted")
        session.display.say(f"{name} is restarted, because its dependency is")


def _roll_back(session: Session, plan: Plan, step: ReleaseStep, options: ChangeOptions) -> None:
    """Start a rollback. The leader may know of more hazards than the plan, which the user then has to accept too."""
    assert step.rollback_to is not None
    review = Review.of(options, session.note)
    accepted = [hazard.message for hazard in plan.hazards]
    while unseen := request_rollback(session, plan.project, step.role, step.rollback_to, options, accepted):
        review.report(hazards_of(plan.project, unseen))
        review.confirm()
        accepted += unseen
