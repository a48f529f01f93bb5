"""`explain`, `plan` and `history replay`, all by running the scheduler again on a stored input.

`roles/placement.py` records why a node is excluded, `roles/output.py` collects the reasons, and `explanation` joins
them with the node reports.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from manor.model.reports import Sandbox
from manor.model.round_input import InputNode, RoundInput, salvage
from manor.model.schedule import canonical, differences, parse_result
from manor.model.schedule_parts import Placement, Schedule
from manor.verwalter.scheduler.endpoints import add_instances
from manor.verwalter.scheduler.engines import Result, SchedulerFailed, SchedulerLoadFailed
from manor.verwalter.scheduler.history import Round


def difference(old: Mapping[str, Any], new: Mapping[str, Any], *, state: bool = False) -> dict[str, Any]:
    """Return the diff of two schedules, as a summary and as a list of changes."""
    found = differences(old, new, state=state)
    changes = [{"path": change.path, "op": change.op, "old": change.old, "new": change.new} for change in found]
    return {"summary": summary(Schedule(old), Schedule(new)), "changes": changes}


def summary(old: Schedule, new: Schedule) -> list[str]:
    """Return a readable line for each changed version and instance count."""
    lines = [
        f"{role}: version {old.version_of(role)} -> {new.version_of(role)}"
        for role in sorted({*old.roles, *new.roles})
        if old.version_of(role) != new.version_of(role)
    ]
    before, after = _count_instances(old), _count_instances(new)
    for key in sorted(before.keys() | after.keys()):
        role, host, daemon, version = key
        if before[key] != after[key]:
            lines.append(f"{role}: {daemon} of {version} on {host}: {before[key]} -> {after[key]}")
    return lines


def _count_instances(schedule: Schedule) -> Counter[tuple[str, str, str, str]]:
    """Count the instances by role, node, daemon and version."""
    counts = Counter[tuple[str, str, str, str]]()
    for placement in schedule.placements:
        version = placement.version or schedule.version_of(placement.role) or "no version"
        counts[placement.role, placement.host, placement.daemon, version] += placement.count
    return counts


async def replay(round: Round, run: Callable[[msgspec.Raw], Awaitable[Result]]) -> dict[str, Any]:
    """Rerun a stored input and report whether the result is identical, or how it differs."""
    try:
        result = await run(round.input)
    except (SchedulerFailed, SchedulerLoadFailed) as error:
        return {"same": str(error) == round.error, "error": str(error), "difference": None}
    if round.schedule is not None and canonical(result.schedule) == canonical(round.schedule):
        return {"same": True, "error": None, "difference": None}
    return {"same": False, "error": None, "difference": difference(round.schedule or {}, result.schedule, state=True)}


def planned(last: Round, result: Result, in_force: Mapping[str, Any]) -> dict[str, Any]:
    """Return how a result differs from the schedule in force."""
    data = add_instances(parse_result(result.schedule).data, salvage(msgspec.json.decode(last.input), RoundInput))
    return difference(in_force, data)


def explanation(role: str, data: Mapping[str, Any], nodes: Mapping[str, InputNode], result: Result) -> dict[str, Any]:
    """Explain each placed and unplaced instance. For engines that give no reasons, return the placements and
    the log lines that mention the role."""
    reasons = result.reasons.get(role) or {}
    daemons: dict[str, Any] = reasons.get("daemons") or {}
    part = (data.get("roles") or {}).get(role) or {}
    instances = []
    counted: dict[str, Counter[str]] = defaultdict(Counter)
    for placement in Schedule(data).placements:
        if placement.role != role:
            continue
        counted[placement.daemon][str(placement.version)] += placement.count
        node_reasons = (daemons.get(placement.daemon) or {}).get("nodes", {})
        why = node_reasons.get(f"{placement.host}/{placement.process}", "placed by the scheduler")
        node = nodes.get(placement.host) or InputNode()
        for name in map(placement.instance_name, placement.indexes):
            instances.append({"name": name, "node": placement.host, "why": why, **_reported(node, name, placement)})
    if daemons:
        shown = {
            daemon: {key: details[key] for key in ("wanted", "why", "versions", "per_node") if key in details}
            for daemon, details in daemons.items()
        }
    else:
        shown = {
            daemon: {"wanted": sum(versions.values()), "why": "as the scheduler says", "versions": dict(versions)}
            for daemon, versions in counted.items()
        }
    update, waits_for = part.get("update"), part.get("waits_for")
    text = f"{update['from']} -> {update['to']}, {update['step']}; waits for {update['waits_for']}" if update else None
    return {
        "daemons": shown,
        "instances": instances,
        "missing": [
            {"daemon": daemon, "count": details["unplaced"], "nodes": details["excluded"]}
            for daemon, details in daemons.items()
            if details["unplaced"]
        ],
        "update": text or (f"waits for {waits_for}" if waits_for else None),
        "bad_versions": part.get("bad_versions") or {},
        "log": [line for line in result.log.splitlines() if role in line],
    }


def _reported(node: InputNode, name: str, placement: Placement) -> dict[str, Any]:
    """Return an instance's status according to its node's lithos, or why it is unavailable."""
    report = node.report
    found = report.instances.get(name) if report and report.instances else None
    if found is not None:
        return {"state": found.state, "since": found.since, "restarts": found.restarts, "error": found.error}
    state, error = None, None
    if report is None:
        error = f"the node is {node.state} and has not reported"
    elif placement.sandbox is not None and report.instances is not None:
        images = report.sandboxes.get(placement.sandbox, Sandbox()).images
        error = "not started yet" if placement.image in images else f"the image {placement.image} is not there"
    return {"state": state, "since": None, "restarts": 0, "error": error}
