"""Show plans, and ask one question about all their hazards."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.config.errors import visible
from manor.delivery.progress import end_rows, show_row
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.release_diff import describe_uploads
from manor.deployment.plan.requests import Change
from manor.deployment.plan.steps import Plan
from manor.deployment.question import OnHazard, choose_reaction, confirm_hazards
from manor.deployment.services import manual_counts
from manor.deployment.session import Session
from manor.http.client import Client
from manor.model.schedule_parts import Schedule


def review_plans(
    session: Session,
    changes: Sequence[Change],
    plans: Sequence[Plan],
    options: ChangeOptions,
    unconfirmed: Sequence[str],
) -> None:
    """Print the hazards, and the steps in a dry run or before a question. Raises DeployFailed unless they may run."""
    changes_something = not all(plan.is_empty for plan in plans)
    reaction = choose_reaction(strict=options.strict, may_ask=options.may_ask and changes_something)
    hazards = [visible(f"{plan.project}: {hazard.message}") for plan in plans for hazard in plan.hazards]
    hazards = [*unconfirmed, *hazards]
    for change, plan in zip(changes, plans, strict=True):
        if plan.is_empty and change.wanted.rollback_to is not None:
            show_row(session.display, plan.project, f"{change.wanted.rollback_to} is the current release already")
        elif change.wanted.rollback_to is not None:
            _show_schema_change(session, plan.project, change.wanted.rollback_to)
    if options.dry_run:
        end_rows(session.display)
    if options.dry_run or (hazards and reaction is OnHazard.ASK):
        for line in _describe(session.connection.agent, changes, plans):
            session.display.say(line)
    for change, plan in zip(changes, plans, strict=True):
        if plan.guarantees:
            _show_guarantees(session, change, plan, always=options.dry_run)
    confirm_hazards(hazards, reaction, session.note, is_deployment=any(change.built for change in changes))


def _show_schema_change(session: Session, project: str, target: str) -> None:
    from manor.deployment.plan.schema_change import describe_schema_since

    if line := describe_schema_since(session.connection, project, target):
        session.note(visible(line))


def _show_guarantees(session: Session, change: Change, plan: Plan, *, always: bool) -> None:
    from manor.deployment.plan.guarantees import are_news, describe_guarantees

    if always or are_news(change.state, plan.guarantees):
        for line in describe_guarantees(plan.project, plan.guarantees):
            session.display.say(visible(line))


def _describe(agent: Client, changes: Sequence[Change], plans: Sequence[Plan]) -> Iterator[str]:
    if all(plan.is_empty for plan in plans):
        yield "nothing has changed" if any(change.built for change in changes) else "nothing would change"
    for change, plan in zip(changes, plans, strict=True):
        if change.built is not None and not plan.is_empty:
            yield from (f"{plan.project}: {line}" for line in describe_uploads(agent, change.built))
        yield from (f"{plan.project}: {line}" for line in plan.describe())


def describe_manual_counts(
    schedule: Schedule, project: str, services: set[str], jobs: set[str] | None = None
) -> Iterator[str]:
    """Yield a warning for each count that was set by hand, and so overrides the file, and for each paused schedule."""
    for service, override in manual_counts(schedule, project).items():
        if service in services:
            by = f"by {override.by}" if override.by else "by hand"
            what = f"was scaled to {override.count} {by}" if override.count else f"was stopped {by}"
            undo = f"manor scale -p {project} {service}=auto"
            yield f"warning: {service} {what}, which overrides the file; `{undo}` returns to the file's count"
    state = schedule.state_of(project)
    if state is None:
        return
    for job in state.cron:
        if jobs is not None and job not in jobs:  # the deployment removes it
            continue
        scheduled = schedule.role(project).jobs.get(job)
        if state.pause_of(job) and scheduled is not None and scheduled.schedule:
            yield f"warning: the schedule of {job} stays paused; `manor start {project}/{job}` resumes it"
