"""Follow a rollout to its end: poll the cluster for `rollout.py`, and show its events."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from manor.client.problems import fetch_problems
from manor.config.errors import visible
from manor.delivery.progress import Display, JsonDisplay, end_rows, show_results, show_row
from manor.delivery.retry import retrying
from manor.deployment.last_lines import process_log_lines
from manor.deployment.release import DeployFailed
from manor.deployment.rollout import (
    Observation,
    Progress,
    Rollout,
    Trouble,
    format_problems,
    leader_problem,
    summarize,
)
from manor.deployment.updates import POLL_S, ScheduleWatch
from manor.http.client import Client, NoConnection, Refused
from manor.model.responses import InstanceInfo, Problem, RoleInfo
from manor.provision.clusters import Cluster

STARTED_WITHIN_S: Final = 5.0  # before it is followed, a rollout may have run its first processes
_PAUSE_MAX_S: Final = 3.0
INSTANCES_EVERY_S: Final = 2.0  # the list covers the whole cluster, so it is fetched sooner only after a change


def follow_all(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display, *, follow: bool) -> int:
    """Wait until every role runs its version. Raises DeployFailed if one is rolled back or does not come up."""
    if not follow:
        return 0
    rollout, is_json = Rollout(targets, time.monotonic()), isinstance(display, JsonDisplay)
    listed = Observation(float("-inf"), {})  # the last one with instances
    watch, since_ms = ScheduleWatch(), int(1000 * (time.time() - STARTED_WITHIN_S))
    while rollout.left:
        began = time.monotonic()
        try:
            seen = _observe(agent, targets, None if is_json else listed)
        except NoConnection:
            agent = cluster.another_agent()  # others go on with the update
            continue
        listed = listed if seen.instances is None else seen
        for event in rollout.observe(seen):
            if isinstance(event, Trouble):
                _explain(agent, event, seen.roles.get(event.role) or RoleInfo(), display, since_ms)
            elif event.is_detail:
                display.node(event.name, visible(event.text), event.percent)
            elif not is_json or event.name in targets:  # the rows of --json are roles
                show_row(display, event.name, visible(event.text))
        pause_s = min(max(POLL_S, seen.now - began), _PAUSE_MAX_S)  # a slow node needs its CPU for the rollout
        if (rollout.left and not watch.wait(agent, pause_s)) or leader_problem(seen.problems):
            agent = cluster.another_agent()
    show_results(display, {name: rollout.results[name] for name in targets})
    display.done({"roles": dict(targets)})
    return 0


def _observe(agent: Client, targets: Mapping[str, str], listed: Observation | None) -> Observation:
    found = agent.get("/v1/roles")
    roles = {name: msgspec.convert(found[name], RoleInfo) for name in targets if name in found}
    problems, instances = fetch_problems(agent).problems, None
    if listed is not None and (roles != listed.roles or time.monotonic() - listed.now > INSTANCES_EVERY_S):
        with contextlib.suppress(Refused):  # an older node; the rollout is followed without rows for its services
            instances = agent.get("/v1/instances", list[InstanceInfo])
    return Observation(time.monotonic(), roles, problems, instances)


def _explain(agent: Client, trouble: Trouble, role: RoleInfo, display: Display, since_ms: int) -> None:
    cause = "\n".join(map(visible, trouble.cause.splitlines()))
    lines = process_log_lines(agent, trouble.role, role.nodes, trouble.processes, since_ms)
    text = f"{trouble.role}: {cause}{lines}" + (f"\n{trouble.remedy}" if trouble.remedy else "")
    if trouble.is_final:
        end_rows(display, {trouble.role: "failed"})
        raise DeployFailed(text)
    display.say(text)


def progress(role: Mapping[str, Any], version: str, problems: Sequence[Problem] = ()) -> Progress:
    """Return `summarize` for an undecoded role of `/v1/roles`. Kept for existing callers."""
    return summarize(msgspec.convert(role, RoleInfo), version, problems)


def describe_problems(agent: Client, role: Mapping[str, Any], name: str | None = None) -> str:
    """Return `format_problems` for an undecoded role of `/v1/roles`. Kept for existing callers."""
    problems = retrying(lambda: fetch_problems(agent)).problems
    return format_problems(msgspec.convert(role, RoleInfo), name or role.get("sandbox"), problems)
