"""Join a schedule with node reports into the API's typed views of nodes, instances and roles. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import asdict, replace

from manor.model import role_state
from manor.model.reports import Instance, Job, NodeReport
from manor.model.responses import CrashLoop, InstanceInfo, InstanceState, JobInfo, JobRun, NodeInfo, RoleInfo, Update
from manor.model.schedule_parts import Schedule
from manor.model.views.cutover import find_cutovers

if TYPE_CHECKING:
    from manor.model.round_input import InputNode

_JOB_ID: Final = re.compile(r"(.+?)\.([0-9]{9,12})(?:\..+)?")  # ROLE.COMMAND.SECONDS[.HOST]


def describe_nodes(
    scheduler_nodes: Mapping[str, InputNode], schedule: Schedule, without: Collection[str] = ()
) -> dict[str, NodeInfo]:
    """Convert the `nodes` of the scheduler's input, and add the modes that operators have set.

    `without` names fields to leave out of the reports. In a large cluster, `sandboxes` is most of a response.
    """
    nodes = {}
    for host, member in scheduler_nodes.items():
        node = msgspec.convert(msgspec.to_builtins(replace(member, report=None)) | {"errors": {}}, NodeInfo)
        if (report := member.report) is not None:
            wanted = NodeReport(**{name: value for name, value in asdict(report).items() if name not in without})
            node = replace(node, report=wanted, errors=wanted.errors, instances=len(report.instances or ()))
        nodes[host] = replace(node, mode=schedule.mode_of(host))
    return nodes


def list_instances(schedule: Schedule, nodes: Mapping[str, NodeInfo]) -> list[InstanceInfo]:
    """List every scheduled instance with the state that its node reports."""
    instances = []
    for placement in schedule.placements:
        node = nodes.get(placement.host)
        # Load balancers go on using an unmanaged node, so its last report stands. That of a silent node does not.
        report = node.report if node is not None and node.state in ("alive", "unmanaged") else None
        for number in placement.indexes:
            instance = InstanceInfo(
                name=placement.instance_name(number),
                role=placement.role,
                daemon=placement.daemon,
                process=placement.process,
                version=placement.version or schedule.version_of(placement.role) or "",
                node=placement.host,
                state="unknown",
            )
            if report is None:
                instances.append(instance)
            elif placement.sandbox is None or report.instances is None:  # nothing supervises it
                instances.append(replace(instance, state="ready"))
            elif (reported := report.instances.get(instance.name)) is None:
                instances.append(replace(instance, state="pending"))
            else:
                if (layer := report.layers.get(instance.name)) is not None:
                    instance = replace(instance, layer_bytes=layer.bytes)
                instances.append(with_report(instance, reported))
    return instances


def with_report(instance: InstanceInfo, reported: Instance) -> InstanceInfo:
    """Return an instance with what its node says about it."""
    is_looping = reported.crash_loop is True
    is_hopeless = reported.cannot_start
    error = reported.error
    if is_looping and error and reported.state == "starting" and reported.exit_status is not None:
        error = f"it last exited with status {reported.exit_status}, and is starting again ({error})"
    return replace(
        instance,
        state="failing" if is_looping or is_hopeless else _state(reported),
        since=reported.since,
        restarts=reported.restarts,
        error=error,
        exited=reported.state in ("completed", "failed"),
        crash_loop=is_looping,
        between_crashes=is_looping and reported.state == "ready",
        cannot_start=is_hopeless or msgspec.UNSET,
    )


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
    schedule: Schedule,
    nodes: Mapping[str, NodeInfo],
    instances: Iterable[InstanceInfo],
    orphaned: Iterable[str] = (),
) -> dict[str, RoleInfo]:
    """Summarise each role of the schedule, and the `orphaned` ones that have left it."""
    first_versions = {name for name in schedule.roles if schedule.partial_state_of(name).unproven}
    observed = {name: _Observed() for name in sorted({*schedule.roles, *orphaned, *schedule.hosts})}
    scheduled = set()
    for instance in instances:
        scheduled.add((instance.node, instance.name))
        observed[instance.role].count(instance, nodes, is_first_version=instance.role in first_versions)
    _add_reports(observed, nodes)
    cutovers = find_cutovers(schedule, nodes, scheduled)
    roles = {}
    for name, seen in observed.items():
        role = schedule.info_of(name)
        jobs = seen.jobs(role.jobs)
        if name in first_versions:
            installed_at = schedule.partial_state_of(name).version_ts
            jobs = {command: _without_earlier_failure(job, installed_at) for command, job in jobs.items()}
        roles[name] = replace(
            role,
            nodes=list(schedule.hosts.get(name, ())),
            update=role.update and _with_phase(role.update, schedule.partial_state_of(name).update),
            wanted=seen.scheduled + sum(role.unplaced.values()),
            ready=seen.ready,
            completed=seen.completed,
            given_up=role.given_up | seen.given_up,
            crash_loops=seen.crash_loops,
            unproven=seen.unavailable,
            cutover=cutovers.get(name),
            failed=seen.failed,
            orphaned=seen.orphaned,
            jobs=jobs,
        )
    return roles


class _Observed(msgspec.Struct):
    """What the nodes report of one role. `RoleInfo` explains the fields."""

    scheduled: int = 0
    ready: int = 0
    completed: int = 0
    given_up: dict[str, str] = {}
    crash_loops: dict[str, CrashLoop] = {}
    unavailable: dict[str, int] = {}
    failed: dict[str, str | None] = {}
    orphaned: list[str] = []
    is_running: dict[str, bool] = {}  # of each command that has a reported run
    last_runs: dict[str, JobRun] = {}

    def count(self, instance: InstanceInfo, nodes: Mapping[str, NodeInfo], *, is_first_version: bool) -> None:
        self.scheduled += 1
        self.ready += instance.state == "ready"
        report = nodes[instance.node].report if instance.state != "unknown" and instance.node in nodes else None
        reported = (report.instances or {}).get(instance.name) if report is not None else None
        if instance.exited and instance.state == "ready":
            self.completed += 1
        elif instance.cannot_start:
            self.given_up[instance.daemon] = f"cannot start on {instance.node}: {instance.error}"
        elif instance.exited or (reported and reported.hook_failed is True):
            self.given_up[instance.daemon] = instance.error or "has failed"
        elif reported and reported.check_cannot_run is True:
            self.given_up[instance.daemon] = f"has a health check that cannot be executed: {instance.error}"
        elif instance.crash_loop:
            loop = self.crash_loops.get(instance.daemon, CrashLoop())
            self.crash_loops[instance.daemon] = CrashLoop(
                instances=loop.instances + 1,
                between_crashes=loop.between_crashes + instance.between_crashes,
                restarts=loop.restarts + instance.restarts,
            )
        elif is_first_version and reported and (instance.restarts or not reported.listening):
            self.unavailable[instance.daemon] = self.unavailable.get(instance.daemon, 0) + instance.restarts

    def add_run(self, command: str, id: str, job: Job, host: str, *, is_node_alive: bool) -> None:
        self.is_running[command] = self.is_running.get(command, False) or (job.ended is None and is_node_alive)
        if job.ended is None:
            return
        run = JobRun(
            id=id, node=host, status=job.status, exit=job.exit, last_line=job.last_line,
            started=job.started, ended=job.ended,
        )  # fmt: skip
        self.last_runs[command] = max(self.last_runs.get(command, run), run, key=_rank)

    def jobs(self, scheduled: Mapping[str, JobInfo]) -> dict[str, JobInfo]:
        """Return the schedule's jobs with their reported runs."""
        jobs = dict(scheduled)
        for command, is_running in self.is_running.items():
            job = jobs.get(command, JobInfo())
            jobs[command] = replace(job, running=job.running or is_running, last=self.last_runs.get(command, job.last))
        return jobs


def _add_reports(roles: Mapping[str, _Observed], nodes: Mapping[str, NodeInfo]) -> None:
    for host, node in nodes.items():
        if node.report is None:
            continue
        for name, rendered in node.report.roles.items():
            if name in roles and not rendered.ok:
                roles[name].failed[host] = rendered.error
        for name in roles.keys() & node.report.orphaned_roles:
            roles[name].orphaned.append(host)
        for id, job in node.report.jobs.items():
            match = _JOB_ID.fullmatch(id)
            if match is None:
                continue
            role = match[1].rpartition(".")[0]
            while role and role not in roles:  # both names may contain dots
                role = role.rpartition(".")[0]
            if role:
                roles[role].add_run(match[1][len(role) + 1 :], id, job, host, is_node_alive=node.state == "alive")


def _with_phase(update: Update, stored: role_state.Update | None) -> Update:
    """Add the phase, unless the stored state is a custom scheduler's."""
    return update if stored is None else replace(update, reported_phase=stored.phase.value)


def _rank(run: JobRun) -> tuple[int, bool]:
    """Order runs by when they were due. Of those that were due together, a failed one is last."""
    return _due_s(run) or 0, run.status != "done"


def _due_s(run: JobRun) -> int | None:
    match = _JOB_ID.fullmatch(run.id)
    return None if match is None else int(match[2])


def _without_earlier_failure(job: JobInfo, installed_at: int) -> JobInfo:
    """Leave out a failed migration of the release that this one has replaced. It may end long after that."""
    if job.schedule is not None or job.last is None or job.last.status == "done":
        return job
    due_s = _due_s(job.last)
    is_earlier = due_s is not None and due_s < installed_at // 1000  # both by the leader's clock
    return replace(job, last=None) if is_earlier else job
