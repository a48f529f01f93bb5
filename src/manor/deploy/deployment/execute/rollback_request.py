"""Start a rollback, and report what it has left behind."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from functools import partial

from msgspec import UNSET

from manor.config.findings import warn
from manor.deploy.client import changes
from manor.deploy.client.conditions.updates import slot_in_force
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.client.timeouts import FAST_POLL_S
from manor.deploy.deployment.execute.shipped_updates import fetch_shipped_notices
from manor.deploy.deployment.execute.updates import apply_action, change_version, roll_back
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import Session
from manor.http.client import Client, ClientError
from manor.image_delivery.progress import Display, show_row
from manor.model.actions import Dismiss, Rollback
from manor.model.responses import Kind, NodeInfo, RoleInfo


def request_rollback(
    session: Session, name: str, role: RoleInfo, target: str, options: ChangeOptions, accepted: Sequence[str]
) -> list[str]:
    """Start the rollback, or return the leader's hazards beyond `accepted`. Raises DeployFailed."""
    change = f"the rollback of {name} to {target} continues; `manor rollback -p {name} {target}` follows it"
    if role.rollback_to is UNSET:
        with changes.attempt(name, change):
            roll_back(session.connection, name, target, role.update, session.display)
    else:
        # A scheduler that does not know `exact` refuses any version but its own choice.
        exact = options.version is not None or target != role.rollback_to
        action = Rollback(role=name, version=target, exact=exact, allow_empty=list(options.allow_empty))
        if unseen := change_version(session.connection, action, accepted, change):
            return unseen
    show_row(session.display, name, f"rolling back to {target}")
    return []


def report_rollback(connection: Connection, name: str, version: str, began_at: float, display: Display) -> None:
    """Name the shipped files that a finished rollback has skipped, and the jobs that it has left running."""
    condition = partial(slot_in_force, name, version)
    connection = connection.reporting_to(display.say)
    slot = connection.wait(condition, within_s=math.inf, every_s=FAST_POLL_S, needs_leader=False)
    if slot and any(setup.shipped_volumes for setup in (*slot.daemons.values(), *slot.commands.values())):
        for notice in fetch_shipped_notices(connection.agent, name, began_at):
            display.say(notice)
    report_abandoned_jobs(connection.agent, name, version, display)


def report_abandoned_jobs(agent: Client, name: str, version: str, display: Display) -> None:
    """Warn of the jobs of another release than `version` that still run. A rollback does not interrupt a migration."""
    with contextlib.suppress(ClientError):  # the rollback is not affected
        state = fetch_schedule(agent).state_of(name)
        if state is None or not state.runs:
            return
        kept_slots = {key for key, slot in state.slots.items() if slot.version == version}
        nodes = agent.get("/v1/nodes", dict[str, NodeInfo])
        for id, run in state.runs.items():
            report = nodes[run.host].report if run.host in nodes else None
            job = report.jobs.get(id) if report is not None else None
            is_running = not run.abandoned if job is None else job.ended is None
            if is_running and run.backup is None and run.slot not in kept_slots:
                text = f"`{run.command}` of the abandoned release is still running on {run.host}, and may change data"
                if any(run.command in state.slots[key].commands for key in kept_slots):
                    text += f"; `manor wait -p {name} {run.command}` waits for it"
                warn(f"{name}: {text}", say=display.say)


def dismiss_rollback(connection: Connection, name: str, role: RoleInfo, display: Display) -> None:
    """Remove an automatic rollback from the list of problems.

    Whoever deploys the running release has taken the bad change back.
    """
    if all(failure.manual for failure in role.failed_versions.values()):
        return
    from manor.deploy.client.problems import fetch_problems

    for problem in fetch_problems(connection.agent).problems:
        if (problem.kind, problem.role) == (Kind.UPDATE_ROLLED_BACK, name) and problem.subject:
            # A custom scheduler may lack the action.
            with contextlib.suppress(DeployFailed):
                apply_action(connection, Dismiss(role=name))
                display.say(f"{name}: the rollback of {problem.subject} is no longer listed as a problem")
