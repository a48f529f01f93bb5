"""Join a schedule with node reports into the API's typed views of nodes, instances and roles. Pure.

A custom scheduler may write anything into a schedule, so a value of an unexpected type counts as absent.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import msgspec

from manor.model.documents import convert_leniently
from manor.model.reports import Instance, cannot_start
from manor.model.responses import CrashLoop, InstanceInfo, InstanceState, JobInfo, JobRun, NodeInfo, NodeMode, RoleInfo
from manor.model.schedule import count_of, entries, found_at
from manor.model.views.cutover import find_cutovers

ScheduleData = Mapping[str, Any]

_JOB_ID: Final = re.compile(r"(.+?)\.([0-9]{9,12})(?:\..+)?")  # ROLE.COMMAND.SECONDS[.HOST]


def describe_nodes(
    scheduler_nodes: Mapping[str, Any], schedule: ScheduleData, without: Collection[str] = ()
) -> dict[str, NodeInfo]:
    """Convert the `nodes` of the scheduler's input, and add the modes that operators have set.

    `without` names fields to leave out of the reports. In a large cluster, `sandboxes` is most of the work.
    """
    nodes = {}
    for host, document in scheduler_nodes.items():
        report = document.get("report")
        wanted = report and {key: value for key, value in report.items() if key not in without}
        node = nodes[host] = msgspec.convert({**document, "errors": {}, "report": wanted}, NodeInfo)
        if node.report is not None:
            node.errors, node.instances = node.report.errors, len(report.get("instances") or ())
        mode = found_at(schedule, "state", "_cluster", "modes", host)
        if isinstance(mode, Mapping):
            node.mode = convert_leniently({**mode, "since": mode.get("ts"), "until": mode.get("until_ts")}, NodeMode)
    return nodes


def list_instances(schedule: ScheduleData, nodes: Mapping[str, NodeInfo]) -> list[InstanceInfo]:
    """List every scheduled instance with the state that its node reports."""
    instances = []
    for role, host, process, entry in entries(schedule):
        part = (schedule.get("roles") or {}).get(role) or {}
        sandbox, node = part.get("sandbox", role), nodes.get(host)
        # Load balancers go on using an unmanaged node, so its last report stands. That of a silent node does not.
        report = node.report if node is not None and node.state in ("alive", "unmanaged") else None
        for number in range(count_of(entry)):
            instance = InstanceInfo(
                name=f"{process}.{number}" if sandbox is None else f"{sandbox}/{process}.{number}",
                role=role,
                daemon=str(entry.get("daemon") or process),
                process=process,
                version=str(entry.get("version") or part.get("version") or ""),
                node=host,
                state="unknown",
            )
            instances.append(instance)
            if report is None:
                continue
            if sandbox is None or report.instances is None:  # nothing supervises it
                instance.state = "ready"
            elif (reported := report.instances.get(instance.name)) is None:
                instance.state = "pending"
            else:
                apply_report(instance, reported)
    return instances


def apply_report(instance: InstanceInfo, reported: Instance) -> None:
    """Fill in what an instance's node says about it."""
    instance.crash_loop = reported.crash_loop is True
    instance.between_crashes = instance.crash_loop and reported.state == "ready"
    instance.state = "failing" if instance.crash_loop else _state(reported)
    instance.since = reported.since
    instance.restarts = reported.restarts
    instance.error = reported.error
    instance.exited = reported.state in ("completed", "failed")
    if cannot_start(reported.state, reported.failed_starts):
        instance.state = "failing"
        instance.cannot_start = True


def _state(reported: Instance) -> InstanceState:
    match reported.state:
        case "ready" | "completed":
            return "ready"
        case "stopping":
            return "stopping"
        case "starting":
            return "starting"
        case "waiting" if not reported.restarts:  # for a dependency, or for its first restart
            return "starting"
    return "failing"


def describe_roles(
    schedule: ScheduleData,
    nodes: Mapping[str, NodeInfo],
    instances: Iterable[InstanceInfo],
    orphaned: Iterable[str] = (),
) -> dict[str, RoleInfo]:
    """Summarise each role of the schedule, and the `orphaned` ones that have left it."""
    parts = schedule.get("roles") or {}
    placed = [(name, host) for host, node in (schedule.get("nodes") or {}).items() for name in node.get("roles") or ()]
    names = {*parts, *orphaned, *(name for name, _ in placed)}
    roles = {name: _scheduled_role(parts.get(name) or {}) for name in sorted(names)}
    for name, role in roles.items():
        role.verdict = convert_leniently(
            {"verdict": found_at(schedule, "state", name, "watch", "verdict")}, RoleInfo
        ).verdict
    for name, host in sorted(placed):
        roles[name].nodes.append(host)
    scheduled = set()
    first_versions = {name for name in parts if found_at(schedule, "state", name, "unproven") is True}
    for instance in instances:
        scheduled.add((instance.node, instance.name))
        _count_instance(roles[instance.role], instance, nodes, is_first_version=instance.role in first_versions)
    for name, cutover in find_cutovers(schedule, nodes, scheduled).items():
        roles[name].cutover = cutover
    for host, node in nodes.items():
        if node.report is None:
            continue
        for name, rendered in node.report.roles.items():
            if name in roles and not rendered.ok:
                roles[name].failed[host] = rendered.error
        for name in roles.keys() & node.report.orphaned_roles:
            roles[name].orphaned.append(host)
    _add_job_runs(roles, nodes)
    for name in first_versions:
        installed_at = found_at(schedule, "state", name, "version_ts")
        if isinstance(installed_at, int):
            _drop_earlier_failures(roles[name], installed_at)
    return roles


def _drop_earlier_failures(role: RoleInfo, installed_at: int) -> None:
    """Leave out the failed migrations of the release that this one has replaced. One may end long after that."""
    for job in role.jobs.values():
        if job.schedule is None and job.last is not None and job.last.status != "done":
            match = _JOB_ID.fullmatch(job.last.id)
            if match is not None and int(match[2]) < installed_at // 1000:  # both by the leader's clock
                job.last = None


def _count_instance(
    role: RoleInfo, instance: InstanceInfo, nodes: Mapping[str, NodeInfo], *, is_first_version: bool
) -> None:
    role.wanted += 1
    role.ready += instance.state == "ready"
    report = nodes[instance.node].report if instance.state != "unknown" and instance.node in nodes else None
    reported = (report.instances or {}).get(instance.name) if report is not None else None
    if instance.exited and instance.state == "ready":
        role.completed += 1
    elif instance.cannot_start:
        role.given_up[instance.daemon] = f"cannot start on {instance.node}: {instance.error}"
    elif instance.exited or (reported and reported.hook_failed is True):
        role.given_up[instance.daemon] = instance.error or "has failed"
    elif reported and reported.check_cannot_run is True:
        role.given_up[instance.daemon] = f"has a health check that cannot be executed: {instance.error}"
    elif instance.crash_loop:
        loop = role.crash_loops.setdefault(instance.daemon, CrashLoop())
        loop.instances += 1
        loop.between_crashes += instance.between_crashes
        loop.restarts += instance.restarts
    elif is_first_version and reported and (instance.restarts or not reported.listening):
        role.unproven[instance.daemon] = role.unproven.get(instance.daemon, 0) + instance.restarts


def _scheduled_role(part: Mapping[str, Any]) -> RoleInfo:
    info = {key: found_at(part, "info", key) for key in ("title", "error")}
    version = None if part.get("version") is None else str(part["version"])
    role = convert_leniently({**part, **info, "version": version}, RoleInfo)
    return msgspec.structs.replace(role, nodes=[], failed={}, orphaned=[], ready=0, wanted=sum(role.unplaced.values()))


def _add_job_runs(roles: Mapping[str, RoleInfo], nodes: Mapping[str, NodeInfo]) -> None:
    ranks: dict[str, tuple[int, bool]] = {}
    for host, node in nodes.items():
        for id, run in node.report.jobs.items() if node.report is not None else ():
            match = _JOB_ID.fullmatch(id)
            if match is None:
                continue
            role = match[1].rpartition(".")[0]
            while role and role not in roles:  # both names may contain dots
                role = role.rpartition(".")[0]
            if not role:
                continue
            job = roles[role].jobs.setdefault(match[1][len(role) + 1 :], JobInfo())
            rank = (int(match[2]), run.status != "done")
            if run.ended is None:
                job.running |= node.state == "alive"
            elif rank > ranks.get(match[1], (0, False)):
                ranks[match[1]] = rank
                job.last = JobRun(
                    id=id, node=host, status=run.status, exit=run.exit, last_line=run.last_line,
                    started=run.started, ended=run.ended,
                )  # fmt: skip
