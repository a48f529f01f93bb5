"""The services of deployed projects, derived from the schedule and the nodes' reports."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Literal

import msgspec

from manor.config.errors import NotFound
from manor.model.responses import InstanceInfo, JobInfo, NodeInfo, RoleInfo
from manor.model.role_state import Override, RoleState
from manor.model.schedule import ENTRY_SUFFIX
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_roles, list_instances
from manor.model.views.runs import RunInfo, list_runs
from manor.model.volumes.pin import VolumePin

ServiceState = Literal[
    "running", "starting", "failing", "unplaced", "unknown", "stopping", "stopped", "completed", "job"
]


class NotDeployed(NotFound):
    """The cluster does not run the project or service."""


class ServiceStatus(msgspec.Struct, kw_only=True):
    """One service of `manor ps`."""

    project: str
    service: str
    state: ServiceState
    ready: int = 0
    wanted: int = 0
    manual_count: int | None = None  # set by `manor scale` or `manor stop`; it overrides the file
    scaled_by: str | None = None
    error: str | None = None
    published: list[str] = []  # domains and ports
    maintenance: bool = False
    kept_quiet: bool | msgspec.UnsetType = msgspec.UNSET  # present while it stays stopped in a quiet copy
    instances: list[InstanceInfo] = []
    job: JobInfo | None = None
    runs: list[RunInfo] | msgspec.UnsetType = msgspec.UNSET  # present while it has any

    @property
    def is_up(self) -> bool:
        """Whether an instance serves at this moment, if only between two crashes."""
        return self.ready > 0 or any(instance.between_crashes for instance in self.instances)

    @property
    def is_held_back(self) -> bool:
        """Whether it is meant to run, but gets no instances until something else has happened."""
        return self.state == "starting" and not self.instances


def manual_counts(schedule: Schedule, project: str) -> dict[str, Override]:
    """Return the services whose instance count an operator has set."""
    return _manual_counts(schedule.state_of(project))


def _manual_counts(state: RoleState | None) -> dict[str, Override]:
    overrides = state.overrides if state is not None else {}
    return {service: override for service, override in overrides.items() if override.count is not None}


def _kept_quiet(role: RoleInfo) -> list[str]:
    return role.quiet.stopped if role.quiet else []


class ClusterServices(msgspec.Struct, frozen=True, dict=True):
    """What the cluster schedules and what its nodes report, at one moment."""

    schedule: Schedule
    nodes: Mapping[str, NodeInfo]

    @cached_property
    def instances(self) -> list[InstanceInfo]:
        return list_instances(self.schedule, self.nodes)

    @cached_property
    def projects(self) -> dict[str, RoleInfo]:
        """The deployed projects. A removed one stays in the schedule, without a version."""
        roles = describe_roles(self.schedule, self.nodes, self.instances)
        return {name: role for name, role in roles.items() if role.version is not None or role.wanted}

    def project(self, name: str) -> RoleInfo:
        """Return a deployed project's role. Raises NotDeployed."""
        if name not in self.projects:
            others = f", or choose with -p: {', '.join(self.projects)}" if self.projects else ""
            raise NotDeployed(f"the project `{name}` is not deployed; run `manor deploy`{others}")
        return self.projects[name]

    def volume_pin(self, project: str, volume: str) -> VolumePin | None:
        key = f"{self.project(project).sandbox}/{volume}"
        return self.schedule.pins.get(key)

    def services(self, project: str) -> dict[str, ServiceStatus]:
        """Return a project's long-running services, then its jobs. Raises NotDeployed."""
        role, state = self.project(project), self.schedule.state_of(project)
        slots = state.slots.values() if state is not None else ()
        names = {instance.daemon for instance in self.instances if instance.role == project}
        names.update(name for slot in slots for name in slot.daemons)
        services = {name: self._service(project, name, state) for name in sorted(names)}
        for name in sorted({name for slot in slots for name in slot.commands} - names):
            services[name] = ServiceStatus(project=project, service=name, state="job", job=role.jobs.get(name))
        for name in self.scheduled_jobs(project):
            pause = state.pause_of(name) if state is not None else None
            if pause is not None and name in services:
                services[name].manual_count = 0
                services[name].scaled_by = pause.by or None
        for name in services.keys() & _kept_quiet(role):
            services[name].kept_quiet = True
        for run in list_runs(self.nodes, role.sandbox or project, services):
            if (service := services.get(run.service)) is not None:
                service.runs = [*(service.runs or ()), run]
        return services

    def scheduled_jobs(self, project: str) -> list[str]:
        """Return the jobs that have a schedule of their own, which a volume's backups do not."""
        state = self.schedule.state_of(project)
        jobs = self.project(project).jobs
        return [name for name, job in jobs.items() if job.schedule and state is not None and name in state.cron]

    def runs(self, project: str) -> list[RunInfo]:
        """Return a project's running jobs and one-off containers, also of services that are not deployed."""
        return list(list_runs(self.nodes, self.project(project).sandbox or project, self.services(project)))

    def is_setup_only(self, project: str) -> bool:
        """Return whether the project has only what `manor run` has started before its first deployment."""
        return self.schedule.role(project).setup_only

    def _service(self, project: str, name: str, scheduled: RoleState | None) -> ServiceStatus:
        role = self.projects[project]
        instances = [instance for instance in self.instances if (instance.role, instance.daemon) == (project, name)]
        states, unplaced = {instance.state for instance in instances}, role.unplaced.get(name, 0)
        manual = _manual_counts(scheduled).get(name)
        is_meant_to_run = not (manual and manual.count == 0) and name not in _kept_quiet(role)
        error = next((instance.error for instance in instances if instance.error and instance.state != "ready"), None)
        state: ServiceState = "running" if instances else "stopped"
        if looping := [instance for instance in instances if instance.crash_loop]:
            state = "failing"
            error = f"crash loop: {looping[0].error or 'it keeps exiting'}"
        elif "failing" in states:
            state = "failing"
        elif unplaced:
            state, error = "unplaced", role.unplaced_reasons.get(name)
        elif "unknown" in states:
            state = "unknown"
        elif states - {"ready"}:
            state = "starting"
        elif instances and all(instance.exited for instance in instances):
            state = "completed"
        elif self._has_surplus(project, name, instances):
            state = "stopping"
        elif not instances and scheduled and name in scheduled.completed:
            state = "completed"
            if scheduled.completed[name].has_failed:
                state, error = "failing", "it has failed, and its restart policy leaves it stopped"
        elif not instances and role.waits_for and is_meant_to_run:
            state, error = "starting", f"waits for {role.waits_for}"
        elif not instances and scheduled and scheduled.will_start(name) and is_meant_to_run:
            state = "starting"
        routes = [route for route in self.schedule.routes if route.service == f"{project}/{name}"]
        return ServiceStatus(
            project=project,
            service=name,
            state=state,
            ready=sum(instance.state == "ready" for instance in instances),
            wanted=len(instances) + unplaced,
            manual_count=manual.count if manual else None,
            scaled_by=(manual.by or None) if manual else None,
            error=error,
            published=[route.summary for route in routes],
            maintenance=name in role.maintenance_services,
            instances=instances,
        )

    def reported_instances(self, project: str, service: str) -> dict[str, list[str]]:
        """Return the service's reported instances by node, scheduled or not. Dead nodes are left out."""
        pattern = instance_pattern(self.project(project).sandbox or project, [service])
        reports = {host: node.report for host, node in self.nodes.items() if node.state != "dead" and node.report}
        found = {host: sorted(filter(pattern.fullmatch, report.instances or ())) for host, report in reports.items()}
        return {host: names for host, names in found.items() if names}

    def _has_surplus(self, project: str, service: str, scheduled: list[InstanceInfo]) -> bool:
        """Return whether a node still reports an instance of the service that is no longer scheduled."""
        reported = {(host, name) for host, names in self.reported_instances(project, service).items() for name in names}
        return bool(reported - {(instance.node, instance.name) for instance in scheduled})


def instance_pattern(sandbox: str, services: Collection[str] | None) -> re.Pattern[str]:
    """Return the pattern for the names of these services' instances in a node's report. None: of all."""
    entries = "[^/]+" if services is None else f"({'|'.join(map(re.escape, services))}){ENTRY_SUFFIX}"
    return re.compile(rf"{re.escape(sandbox)}/{entries}\.\d+")
