"""Carry out the steps of accepted plans. From then on, the cluster needs no client.

The delivery is imported on demand, because imports are most of a deployment without a change.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial

from msgspec.structs import replace

from manor.client import changes
from manor.delivery.progress import end_rows, show_step
from manor.deployment.execute.rollback import dismiss_rollback, start_rollback
from manor.deployment.execute.scaling import send_counts, wait_for_images
from manor.deployment.execute.updates import begin, describe_continuing, permit_empty, restart_service
from manor.deployment.findings import Review
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.review import hazards_of
from manor.deployment.plan.steps import Action, Plan, ReleaseStep
from manor.deployment.queries import fetch_roles
from manor.deployment.release import BuiltRelease
from manor.deployment.session import Session
from manor.http.agent_clock import cluster_time


def deliver_releases(session: Session, plans: Sequence[Plan], version: str | None) -> list[Plan]:
    """Upload and publish the new releases, and return the plans with the versions that those got."""
    releases = [plan.release.built for plan in plans if plan.release and plan.release.built]
    if not releases:
        return list(plans)
    from manor.deployment.execute.upload import deliver_all, next_version

    assert session.cluster is not None
    roles = fetch_roles(session.connection)
    numbered = {release.name: roles[release.name] for release in releases if release.name in roles}
    if any(role.declared_by != "release" for role in numbered.values()):
        numbered = roles  # roles.yaml may link roles, and versions of one name then roll back together
    name = version or next_version(numbered, datetime.fromtimestamp(cluster_time(), UTC))
    releases = [release.with_version(name) for release in releases]
    for release in releases:
        show_step(session.display, release.name, "uploading")
    published = deliver_all(
        session.cluster, session.connection.agent, releases, roles, session.display, renumber=not version
    )
    by_project = {release.name: release for release in published}
    return [_with_published(plan, by_project.get(plan.project)) for plan in plans]


def _with_published(plan: Plan, release: BuiltRelease | None) -> Plan:
    if plan.release is None or release is None:
        return plan
    return replace(plan, release=replace(plan.release, built=release, version=release.version))


def execute(session: Session, plan: Plan, options: ChangeOptions) -> None:
    """Send a plan's steps to the scheduler. Raises ManorError."""
    agent = session.connection.agent
    if plan.release is None and plan.goal.version is not None:  # an earlier command has begun it
        changes.made(plan.project, describe_continuing(plan.project, plan.goal.version))
    if plan.release is None and plan.done_release is not None and (version := plan.done_release.role.destination):
        permit_empty(agent, plan.project, version, options.allow_empty)
    if plan.release is not None:
        _start_release(session, plan, plan.release, options)
    elif plan.done_release is not None and (jobs := plan.services_to(Action.RUN_JOB)):
        from manor.deployment.execute.migrations import finish_migrations, start_migrations

        start_migrations(session, plan.project, str(plan.done_release.version))
        if not options.no_follow:
            finish_migrations(session, plan.project, jobs)
    if any(count != 0 for count in plan.counts.values()):
        wait_for_images(agent, plan.project, plan.counts, session.note)
    send_counts(agent, plan.project, plan.counts)
    for service in plan.services_to(Action.RESTART):
        restart_service(agent, plan.project, service, session.note)
        session.display.say(f"{plan.project}/{service} is restarted")


def _start_release(session: Session, plan: Plan, step: ReleaseStep, options: ChangeOptions) -> None:
    if step.built is not None:
        show_step(session.display, plan.project, f"deploying {step.version}")
        begin(session.connection.agent, step.built, session.display, options.allow_empty)
        return
    assert step.rollback_to is not None
    start_rollback(
        session.connection.agent,
        plan.project,
        step.role,
        step.rollback_to,
        session.display,
        is_named=options.version is not None,
        accepted=[hazard.message for hazard in plan.hazards],
        confirm=partial(_confirm_leader_hazards, session, plan.project, options),
        allow_empty=options.allow_empty,
    )


def _confirm_leader_hazards(session: Session, project: str, options: ChangeOptions, hazards: list[str]) -> None:
    review = Review.of(options, session.note)
    review.collect(hazards_of(project, hazards))
    review.confirm()


def report_unchanged(session: Session, plans: Sequence[Plan]) -> None:
    """Say so if the built releases run already, unless one is still being rolled out."""
    roles = {plan.project: plan.done_release.role for plan in plans if plan.done_release and plan.done_release.built}
    if not roles or not all(plan.is_empty for plan in plans):
        return
    if any(role.update_target for role in roles.values()):
        return
    end_rows(session.display)
    session.display.say("nothing has changed")
    for name, role in roles.items():
        if role.waits_for:
            session.warn(f"{name} still waits for {role.waits_for}; see `manor status`")
        elif role.ready < role.wanted:
            session.warn(f"{name} has only {role.ready} of {role.wanted} instances ready; see `manor status`")
        dismiss_rollback(session.connection.agent, name, role, session.display)
