"""Roll roles back, to the version that served before or to a named one."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from manor.client.connection import Connection
from manor.delivery.progress import Display, show_row
from manor.deployment.ingress_changes import POLL_S
from manor.deployment.node_features import nodes_without
from manor.deployment.release import DeployFailed
from manor.deployment.served_routes import SCHEDULED_WITHIN_S
from manor.deployment.services import role_state, schedule_of
from manor.deployment.shipped_notices import fetch_shipped_notices
from manor.deployment.updates import previous_version, roll_back, send_action, send_checked_action, update_target
from manor.features import Feature
from manor.http.client import Client, ClientError
from manor.model.responses import Kind, NodeInfo
from manor.model.role_state import Slot


def is_current(role: Mapping[str, Any], version: str) -> bool:
    """Return whether a role runs a version, with no update under way."""
    return version == role["version"] and not role.get("update")


def leader_checks_volumes(reads: Connection, role: Mapping[str, Any]) -> bool:
    """Return whether the leader will name the hazards of a rollback. That came with ONE_WRITER."""
    return "rollback_to" in role and not nodes_without(reads, Feature.ONE_WRITER)


def start_rollback(
    agent: Client,
    name: str,
    role: Mapping[str, Any],
    target: str,
    display: Display,
    *,
    is_named: bool,
    accepted: Sequence[str] = (),
    confirm: Callable[[list[str]], None] = lambda _: None,
) -> None:
    """Start the rollback. Raises DeployFailed.

    `is_named`: the user has chosen the target. `accepted` and `confirm` are those of `send_checked_action`.
    """
    if "rollback_to" in role:
        # A scheduler that does not know `exact` refuses any version but its own choice.
        exact = {"exact": True} if is_named else {}
        send_checked_action(agent, name, accepted, confirm, action="rollback", version=target, **exact)
    else:
        roll_back(agent, name, target, role.get("update"), display)
    show_row(display, name, f"rolling back to {target}")


def report_rollback(agent: Client, name: str, version: str, began_at: float, display: Display) -> None:
    """Name the shipped files that a finished rollback has skipped, and the jobs that it has left running."""
    slot = _wait_for_slot(agent, name, version)
    if slot and any(setup.shipped_volumes for setup in (*slot.daemons.values(), *slot.commands.values())):
        for notice in fetch_shipped_notices(agent, name, began_at):
            display.say(notice)
    report_abandoned_jobs(agent, name, version, display)


def report_abandoned_jobs(agent: Client, name: str, version: str, display: Display) -> None:
    """Warn of the jobs of another release than `version` that still run. A rollback does not interrupt a migration."""
    with contextlib.suppress(ClientError):  # the rollback is not affected
        state = role_state(schedule_of(agent.get("/v1/schedule")), name)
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
                display.say(f"warning: {name}: {text}")


def _wait_for_slot(agent: Client, name: str, version: str) -> Slot | None:
    """Return the role's running slot, once the queried node's schedule has caught up with the leader's.

    None if unknown.
    """
    deadline = time.monotonic() + SCHEDULED_WITHIN_S
    with contextlib.suppress(ClientError):  # `check_served` reports it
        while state := role_state(schedule_of(agent.get("/v1/schedule")), name):
            if (state.version == version and state.update is None) or time.monotonic() > deadline:
                return state.slots[state.slot]
            time.sleep(POLL_S)
    return None


def rollback_target(name: str, role: Mapping[str, Any], version: str | None) -> str:
    """Return the named version, or the one that served before. Raises DeployFailed if it cannot be reached."""
    if not role.get("version"):
        raise DeployFailed(f"`{name}` is not deployed; run `manor deploy`")
    if version is None or version == role.get("rollback_to"):
        return previous_version(name, role)
    known = role.get("versions") or ()
    if version not in known:
        raise DeployFailed(f"{name}: the nodes do not keep a release {version}; they keep {', '.join(known)}")
    if role.get("update") and version not in (role["update"].get("from"), role.get("rollback_to")):
        target = update_target(role)
        running = f"an update to {target}" if target else "a rollback"
        remedy = f"wait for its end, or undo it with `manor rollback -p {name}`"
        raise DeployFailed(f"{name}: {running} is running; {remedy}")
    return version


def dismiss_rollback(agent: Client, name: str, role: Mapping[str, Any], display: Display) -> None:
    """Remove an automatic rollback from the list of problems.

    Whoever deploys the running release has taken the bad change back.
    """
    if all(failure.get("manual") for failure in (role.get("failed_versions") or {}).values()):
        return
    from manor.client.problems import fetch_problems

    for problem in fetch_problems(agent).problems:
        if (problem.kind, problem.role) == (Kind.UPDATE_ROLLED_BACK, name) and problem.subject:
            with contextlib.suppress(DeployFailed):  # an older or custom scheduler
                send_action(agent, name, action="dismiss")
                display.say(f"{name}: the rollback of {problem.subject} is no longer listed as a problem")
