"""Follow a rollout to its end."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from manor.delivery.progress import Display
from manor.delivery.retry import retrying
from manor.deployment.last_lines import LAST_LINES, last_log_lines
from manor.deployment.release import DeployFailed
from manor.deployment.updates import POLL_S, destination
from manor.http.client import Client, NoConnection
from manor.provision.clusters import Cluster
from manor.verwalter.health.client import fetch_problems
from manor.verwalter.models import Kind, Problem

FIRST_RELEASE_WITHIN_S: Final = 180.0  # without progress
LEADER_WITHIN_S: Final = 180.0
BLOCKING: Final = (Kind.ROLE_FROZEN, Kind.RENDER_FAILED, Kind.UNPLACEABLE, Kind.CRASH_LOOP)  # shown while waiting


def follow_all(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display, *, follow: bool) -> int:
    """Wait until every role runs its version. Raises DeployFailed if one is rolled back or does not come up."""
    if not follow:
        return 0
    left = dict(targets)
    progressed_at, stages, explained = time.monotonic(), set(), set()
    begun: set[str] = set()
    overtaken: dict[str, Progress | None] = {}
    led_at = progressed_at
    while left:
        overtaken_before, overtaken = overtaken, {}
        try:
            roles, problems = agent.get("/v1/roles"), fetch_problems(agent).problems
        except NoConnection:
            agent = cluster.another_agent()  # others go on with the update
            continue
        if lost := next((one for one in problems if one.kind == Kind.NO_LEADER or one.subject == "leader"), None):
            if time.monotonic() - led_at > LEADER_WITHIN_S:
                raise DeployFailed(f"{lost.message}; the update continues afterwards, run this command to follow it")
            for name in left:
                display.node(name, "waits for a leader")
            time.sleep(POLL_S)
            agent = cluster.another_agent()
            continue
        led_at = time.monotonic()
        for name, version in list(left.items()):
            role = roles.get(name) or {}
            if (stage := (name, role.get("version"), role.get("ready"), role.get("waits_for"))) not in stages:
                stages.add(stage)
                progressed_at = time.monotonic()
            own_problems = [one for one in problems if one.role == name]
            state = progress(role, version, own_problems)
            if destination(role) == version:
                begun.add(name)
            elif name in begun and state.failure is None:
                overtaken[name] = _overtaken(role, version)
                if overtaken_before.get(name):  # one response may come from a node that is just rejoining
                    state = overtaken[name] or state
            display.node(name, state.text, state.percent)
            if state.failure is not None:
                raise DeployFailed(f"{name}: {state.failure}{last_log_lines(agent, name, roles[name], version)}")
            if name not in explained and _is_retrying(role, own_problems):
                explained.add(name)
                display.say(f"{name}: retrying after a failure{last_log_lines(agent, name, role, version)}")
            if state.done:
                del left[name]
        if not left:
            break
        if time.monotonic() - progressed_at > FIRST_RELEASE_WITHIN_S and not any(
            (roles.get(name) or {}).get("update") for name in left
        ):
            name = next(iter(left))
            role = roles.get(name) or {}
            details = describe_problems(agent, role, name) + last_log_lines(agent, name, role, left[name])
            raise DeployFailed(f"{name}: does not come up{details}")
        time.sleep(POLL_S)
    display.done({"roles": dict(targets)})
    return 0


def _overtaken(role: Mapping[str, Any], version: str) -> Progress | None:
    """The result for a version that was rolling out earlier, if somebody has started another since."""
    if role.get("version") == version:
        return Progress(f"{version}; an update to {destination(role)} has started since", 100, done=True)
    if role.get("rollback_to") == version:
        return Progress("replaced", failure=f"the update to {version} is over, but {role.get('version')} runs")
    return None


def _is_retrying(role: Mapping[str, Any], problems: Sequence[Problem]) -> bool:
    """A first release has nothing to roll back to, so its failed migrations and instances are started again."""
    has_failed = "which failed" in (role.get("waits_for") or "") or any(one.kind == Kind.CRASH_LOOP for one in problems)
    return has_failed and not role.get("update")


def describe_problems(agent: Client, role: Mapping[str, Any], name: str | None = None) -> str:
    """What the role waits for and the cluster's problems with it, as indented lines for an error."""
    found = [f"waits for {role['waits_for']}"] if role.get("waits_for") else []
    for problem in retrying(lambda: fetch_problems(agent)).problems:
        if problem.role == (name or role.get("sandbox")) or (problem.role is None and problem.severity == "critical"):
            found.append(f"{problem.message}; {problem.remedy}")
    return "".join(f"\n    {text}" for text in found[:LAST_LINES])


@dataclass(frozen=True, slots=True)
class Progress:
    text: str
    percent: int | None = None
    done: bool = False
    failure: str | None = None


def progress(role: Mapping[str, Any], version: str, problems: Sequence[Problem] = ()) -> Progress:
    """Summarize a role of `/v1/roles` and its problems for the progress display."""
    update = role.get("update")
    ready, wanted = role.get("ready", 0), role.get("wanted", 0)
    failed = (role.get("failed_versions") or {}).get(version)
    if failed or (update and update.get("direction") == "backward" and update.get("from") != version):
        reason = (failed or update or {}).get("reason") or "at an operator's request"
        return Progress("rolled back", failure=f"{version} was rolled back: {reason}")
    if why := (role.get("bad_versions") or {}).get(version):
        return Progress("refused", failure=f"{version} cannot be used: {why}")
    errors = [f"{node}: {error}" for node, error in (role.get("failed") or {}).items()]
    causes = [one.message.removeprefix(f"{one.role}: ") for one in problems if one.kind in BLOCKING] or errors
    trouble = f"; {causes[0]}" if causes else ""
    if update:
        waits = f", waits for {update['waits_for']}" if update.get("waits_for") else ""
        return Progress(f"{update.get('step') or 'updating'} to {version}{waits}{trouble}", update.get("percent"))
    if role.get("version") != version:
        return Progress(f"waits for {version} to begin{trouble}")
    missing = "".join(
        f"; `{daemon}` is declared, but {why}" for daemon, why in (role.get("missing_daemons") or {}).items()
    )
    if role.get("waits_for"):
        return Progress(f"waits for {role['waits_for']}{trouble}")
    if missing and not wanted:
        return Progress("nothing to run", failure=f"nothing runs{missing}")
    is_crashing = any(one.kind == Kind.CRASH_LOOP for one in problems)  # it may be ready between two crashes
    if ready < wanted or is_crashing or (not wanted and "rollback_to" not in role):
        return Progress(f"{ready} of {wanted} ready{trouble}", 100 * ready // max(1, wanted))
    return Progress(f"{version}, {ready} of {wanted} ready{missing}", 100, done=True)
