"""Conditions on services: they have their counts, are ready, have restarted, or have stopped."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.deploy.client.conditions.first_jobs import FirstJobs
from manor.deploy.client.conditions.reports import require_reports, unreported_nodes
from manor.deploy.client.conditions.settling import StateAges
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.timeouts import PLACED_WITHIN_S, REPORTED_WITHIN_S, SCHEDULED_WITHIN_S, SETTLES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Unknown, Waiting
from manor.model.responses import NodeInfo, Phase, RoleInfo
from manor.model.views.services import ServiceStatus

SETTLED_STATES: Final = ("running", "stopped", "completed", "job")  # of a service
_BEYOND_UP_TIMEOUT_S: Final = 180.0  # so that the scheduler, which knows the cause, gives up first
_WAITS_NAMED: Final = 3


def settles_within_s(role: RoleInfo) -> float:
    """Return how long a project may make no progress. `up-timeout` includes `start_period` and the grace period."""
    return max(SETTLES_WITHIN_S, (role.up_timeout_s or 0) + _BEYOND_UP_TIMEOUT_S)


def is_stuck(service: ServiceStatus, waited_s: float) -> bool:
    """Return whether waiting will not help. Only the nodes' reports say what is a crash loop."""
    for instance in service.instances:
        if instance.cannot_start or ((instance.exited or instance.crash_loop) and not instance.is_up):
            return True
    return service.state == "unplaced" and waited_s > PLACED_WITHIN_S


def changing_nodes(view: ClusterView, service: ServiceStatus) -> set[str]:
    """Return the nodes on which an instance of the service has yet to become ready, or to stop."""
    scheduled = {(instance.node, instance.name) for instance in service.instances}
    reported = view.reported_instances(service.project, service.service)
    stopping = {host for host, names in reported.items() for name in names if (host, name) not in scheduled}
    return stopping | {instance.node for instance in service.instances if instance.state != "ready"}


def awaited_start(service: ServiceStatus, nodes: Collection[str]) -> Waiting:
    if service.state == "unplaced":
        return Waiting(f"a node that can run {service.service} ({service.error or 'see `manor ps`'})")
    return Waiting(f"{service.service} to become ready", nodes)


def combine(parts: Sequence[Waiting]) -> Waiting:
    """Return one line for several waits."""
    if len(parts) == 1:
        return parts[0]
    more = f"; and {len(parts) - _WAITS_NAMED} more" if len(parts) > _WAITS_NAMED else ""
    return Waiting("; ".join(map(str, parts[:_WAITS_NAMED])) + more)


class ServicesSettled(msgspec.Struct):
    """Services have their counts, and their instances are ready and stay up. Done with the services of `counts`."""

    project: str
    counts: Mapping[str, int | None] = {}  # set by hand; None is the file's count
    ready: Collection[str] = ()  # these may also be stopped or not deployed, and their predecessors may still drain
    culprit: ServiceStatus | None = None  # of the last outcome, unless that was Done
    _ages: StateAges = msgspec.field(default_factory=StateAges)
    _loops: dict[tuple[str, str], int] = {}  # restarts when first seen in one
    _first_jobs: FirstJobs = msgspec.field(default_factory=FirstJobs)

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[ServiceStatus]]:
        view = snapshot.view
        snapshot.require_leader()
        deployed = view.services(self.project) if self.project in view.projects else {}
        if removed := [name for name in self.counts if name not in deployed]:
            self.culprit = None
            return Failed(f"{self.project}/{removed[0]} was removed meanwhile; see `manor ps`")
        services = [service for name, service in deployed.items() if name in self.counts or name in self.ready]
        failed_job = self._first_jobs.find_failed(snapshot, self.project) if services else None
        for service in services:
            if self._has_failed(snapshot, service):
                self.culprit = service
                return Failed(service.error or service.state)
            if failed_job and service.is_held_back and self._has_count(service):
                self.culprit = service
                return Failed(f"it waits for {failed_job}, which has failed")
        awaited = [(service, waiting) for service in services if (waiting := self._awaited(snapshot, service))]
        if not awaited:
            return Done([deployed[name] for name in self.counts])
        self.culprit = awaited[0][0]
        return replace(
            combine([waiting for _, waiting in awaited]),
            within_s=settles_within_s(view.project(self.project)),
            progress=(sum(service.ready for service in services), len(awaited)),
        )

    def _has_count(self, service: ServiceStatus) -> bool:
        return service.manual_count == self.counts.get(service.service, service.manual_count)

    def _has_failed(self, snapshot: ClusterSnapshot, service: ServiceStatus) -> bool:
        may_be_outdated = service.service not in self.counts and snapshot.waited_s < SCHEDULED_WITHIN_S
        if may_be_outdated or not self._has_count(service):
            return False
        looping = [instance for instance in service.instances if instance.crash_loop]
        has_crashed_again = any(
            instance.restarts > self._loops.setdefault((instance.node, instance.name), instance.restarts)
            for instance in looping
        )
        return has_crashed_again or is_stuck(service, snapshot.waited_s)

    def _awaited(self, snapshot: ClusterSnapshot, service: ServiceStatus) -> Waiting | None:
        view = snapshot.view
        name = service.service
        if not self._has_count(service):
            text = f"the count of {self.project}/{name} was changed meanwhile; see `manor ps`"
            raise Unknown(f"the new count of {name}", text=text)
        running = [instance for instance in service.instances if not instance.exited]
        keys = {self._ages.observe_instance(view, instance, snapshot.now): instance.node for instance in running}
        unavailable = [node for key, node in keys.items() if not self._ages.has_stayed_up(key, snapshot.now)]
        is_ready = name not in self.counts and 0 < service.wanted == service.ready
        if not (is_ready or service.state in SETTLED_STATES):
            nodes = changing_nodes(view, service)
            if service.state == "stopping":
                require_reports(view, nodes, f"{name} may still run there")
                return Waiting(f"{'some instances of ' * bool(service.wanted)}{name} to stop", nodes)
            require_reports(view, nodes, f"{name} may not have started there")
            return awaited_start(service, nodes)
        if name in self.counts and (service.manual_count == 0 or snapshot.waited_s < REPORTED_WITHIN_S):
            require_reports(view, unreported_nodes(view, self.project), f"{name} may still run there")
        return Waiting(f"{name} to stay up", unavailable) if unavailable else None


def restarted(project: str, service: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    """The restart that the leader has accepted is over."""
    role = snapshot.roles.get(project)
    snapshot.require_leader()
    if role is None:  # a leader that has just restarted lists none
        raise Unknown(f"the cluster to list {project}", text=f"the cluster no longer lists `{project}`; see `manor ps`")
    update = role.update
    logs = f"see `manor logs {project}/{service}`"
    if update is None:
        if role.restart_error:
            return Failed(f"the restart was rolled back: {role.restart_error}; {logs}")
        return Done(None) if role.version else Failed(f"`{project}` was removed meanwhile; see `manor ps`")
    if update.phase is Phase.REVERTING or update.paused:
        return Failed(f"the restart was stopped: {update.reason or 'by an operator'}; {logs}, and `manor status`")
    if update.overdue == service and service in role.given_up:
        return Failed(f"{service} {role.given_up[service]}; `manor rollback -p {project}` ends the restart")
    view = snapshot.view
    status = view.services(project).get(service) if project in view.projects else None
    nodes = set() if status is None else changing_nodes(view, status)
    what = update.waits_for or f"{service} to restart"
    if status is not None and status.state == "unplaced":  # the node that it needs has no instance to name it by
        nodes.update(unreported_nodes(view, project))
        what = what if nodes else awaited_start(status, ()).what
    require_reports(view, nodes, f"the restart of {service} cannot go on")
    return Waiting(
        what,
        nodes - set(what.replace(",", " ").split()),
        remedy=f"see `manor status`, or end the restart with `manor rollback -p {project}`",
        within_s=settles_within_s(role),
        progress=None if status is None else frozenset((each.node, each.name) for each in status.instances),
    )


def project_stopped(project: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    """Nothing of a removed project runs on a node that is not dead."""
    view = snapshot.view
    snapshot.require_leader()
    sandbox = view.schedule.sandbox_of(project)
    others = {instance.name for instance in view.instances if instance.role != project}  # roles may share a sandbox
    running = [host for host, node in view.nodes.items() if _containers(node, sandbox) - others]
    require_reports(view, [*running, *unreported_nodes(view, project)], f"{project} may still run there")
    return Waiting(f"{project} to stop", running, remedy="see `manor status`") if running else Done(None)


def _containers(node: NodeInfo, sandbox: str) -> set[str]:
    if node.state == "dead" or node.report is None:
        return set()
    containers = [*(node.report.instances or ()), *(node.report.commands or ())]
    return {name for name in containers if name.startswith(f"{sandbox}/")}
