"""`explain`, `plan` and `history replay`, all by running the scheduler again on a stored input.

`roles/placement.py` records why a node is excluded, `roles/output.py` collects the reasons, and `explanation` joins
them with the node reports.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from manor.model.reports import Sandbox
from manor.model.round_input import InputNode, RoundInput, salvage
from manor.model.schedule import canonical, count_of, differences, entries, parse_result, summary
from manor.verwalter.scheduler.endpoints import add_instances
from manor.verwalter.scheduler.engines import Result, SchedulerFailed, SchedulerLoadFailed
from manor.verwalter.scheduler.history import Round


def difference(old: Mapping[str, Any], new: Mapping[str, Any], *, state: bool = False) -> dict[str, Any]:
    """Return the diff of two schedules, as a summary and as a list of changes."""
    found = differences(old, new, state=state)
    changes = [{"path": change.path, "op": change.op, "old": change.old, "new": change.new} for change in found]
    return {"summary": summary(old, new), "changes": changes}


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
    sandbox = part.get("sandbox", role)
    instances = []
    counted: dict[str, dict[str, int]] = {}
    for name, host, entry_name, entry in entries(data):
        if name != role:
            continue
        daemon = str(entry.get("daemon") or entry_name)
        of_versions = counted.setdefault(daemon, {})
        of_versions[str(entry.get("version"))] = of_versions.get(str(entry.get("version")), 0) + count_of(entry)
        why = (daemons.get(daemon) or {}).get("nodes", {}).get(f"{host}/{entry_name}", "placed by the scheduler")
        for number in range(count_of(entry)):
            full = f"{entry_name}.{number}" if sandbox is None else f"{sandbox}/{entry_name}.{number}"
            instances.append(
                {
                    "name": full,
                    "node": host,
                    "why": why,
                    **_reported(nodes.get(host) or InputNode(), full, entry, sandbox),
                }
            )
    if daemons:
        shown = {
            daemon: {key: details[key] for key in ("wanted", "why", "versions", "per_node") if key in details}
            for daemon, details in daemons.items()
        }
    else:
        shown = {
            daemon: {"wanted": sum(versions.values()), "why": "as the scheduler says", "versions": versions}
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


def _reported(node: InputNode, name: str, entry: Mapping[str, Any], sandbox: str | None) -> dict[str, Any]:
    """Return an instance's status according to its node's lithos, or why it is unavailable."""
    report = node.report
    found = report.instances.get(name) if report and report.instances else None
    if found is not None:
        return {"state": found.state, "since": found.since, "restarts": found.restarts, "error": found.error}
    state, error = None, None
    if report is None:
        error = f"the node is {node.state} and has not reported"
    elif sandbox is not None and report.instances is not None:
        images = report.sandboxes.get(sandbox, Sandbox()).images
        error = "not started yet" if entry.get("image") in images else f"the image {entry.get('image')} is not there"
    return {"state": state, "since": None, "restarts": 0, "error": error}
