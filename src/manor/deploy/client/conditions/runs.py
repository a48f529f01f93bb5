"""Conditions of `manor run`: what has to be there before its container starts, and when other runs have ended."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec.structs import replace

from manor.deploy.client.conditions.first_jobs import FirstJobs
from manor.deploy.client.conditions.reports import require_reports
from manor.deploy.client.conditions.services import awaited_start, changing_nodes, combine, is_stuck, settles_within_s
from manor.deploy.client.conditions.settling import StateAges
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.wait import EVERY_S, Done, Failed, Outcome, Waiting
from manor.model.rules.starts import STARTED_AFTER_MS
from manor.model.views.services import ServiceStatus
from manor.model.volumes.pin import State


@dataclass
class DependenciesUp:
    """Each service is up, or will not be. Done with a warning for each of the latter, unless it is essential."""

    project: str
    pending: set[str]  # shrinks
    essential: Collection[str] = ()
    only_started: Collection[str] = ()  # these need not become ready: they may be waiting for this very command
    warnings: list[str] = field(default_factory=list, init=False)
    _ages: StateAges = field(default_factory=StateAges, init=False)

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[None]:
        view = snapshot.view
        snapshot.require_leader()
        services = view.services(self.project)
        for name in sorted(self.pending):
            service = services.get(name)
            if service is None:
                return Failed(f"{self.project}/{name} was removed meanwhile; see `manor ps`")
            if service.manual_count != 0 and (service.is_up or service.state == "stopped"):
                self.pending.remove(name)
            elif is_stuck(service, snapshot.waited_s) or self._has_had_its_time(snapshot, service):
                problem = f"{name} is not ready: {service.error or service.state}"
                if name in self.essential:
                    return Failed(f"{problem}; {_remedy(self.project, name)}")
                self.warnings.append(problem)
                self.pending.remove(name)
        if not self.pending:
            return Done(None)
        names = ", ".join(sorted(self.pending))
        nodes = {name: changing_nodes(view, services[name]) for name in sorted(self.pending)}
        require_reports(view, set().union(*nodes.values()), f"{names} may not have started there")
        return replace(
            combine([awaited_start(services[name], nodes[name]) for name in nodes]),
            remedy=_remedy(self.project, min(self.pending)),
            within_s=settles_within_s(view.project(self.project)),
            progress=names,
        )

    def _has_had_its_time(self, snapshot: ClusterSnapshot, service: ServiceStatus) -> bool:
        starting = [instance for instance in service.instances if instance.state == "starting"]
        keys = [self._ages.observe_instance(snapshot.view, instance, snapshot.now) for instance in starting]
        ages_s = [self._ages.seconds(key, snapshot.now) for key in keys]
        return service.service in self.only_started and max(ages_s, default=0) * 1000 >= STARTED_AFTER_MS


def _remedy(project: str, service: str) -> str:
    return f"see `manor logs {project}/{service}`, or add --no-deps"


@dataclass
class SetupFinished:
    """The release is in force, and the jobs that it starts with have succeeded."""

    project: str
    version: str | None
    _first_jobs: FirstJobs = field(default_factory=FirstJobs, init=False)

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[None]:
        project, view = self.project, snapshot.view
        state = view.schedule.state_of(project)
        if project not in view.projects or state is None or self.version not in (None, state.version):
            return Waiting(f"the release of {project} to be scheduled", remedy="see `manor status`")
        if state.preparing_ts is None:
            return Done(None)
        if failed := self._first_jobs.find_failed(snapshot, project):
            return Failed(f"{failed} has failed; {_remedy(project, failed)}")
        services = view.services(project)
        for name, service in services.items():
            if is_stuck(service, 0):
                return Failed(f"{name} is failing: {service.error}; {_remedy(project, name)}")
        role = view.project(project)
        nodes = {node for service in services.values() for node in changing_nodes(view, service)}
        is_migrating = any(job.running for job in role.jobs.values())
        return Waiting(
            role.waits_for or "the dependencies to start",
            nodes | {run.host for run in state.runs.values()},
            remedy="see `manor status`",
            within_s=math.inf if is_migrating else settles_within_s(role),
        )


def volumes_pinned(project: str, volumes: Collection[str], snapshot: ClusterSnapshot) -> Outcome[ClusterView]:
    """A majority has stored the node of each volume."""
    view = snapshot.view
    for volume in volumes:
        pin = view.volume_pin(project, volume)
        if pin is None or pin.state is State.CHOSEN:
            return Waiting(f"the volume `{volume}` to get a node", remedy="see `manor volumes` and `manor status`")
    return Done(view)


def run_ended(project: str, job: str, run_id: str, snapshot: ClusterSnapshot, *, was_paused: bool) -> Outcome[None]:
    """Another run of the job has ended, and the job has been neither stopped nor removed meanwhile."""
    state = snapshot.schedule.state_of(project)
    if state is None or state.removed is not None:
        return Failed(f"`{project}` was removed meanwhile, so the job was not run")
    if state.pause_of(job) is not None and not was_paused:
        return Failed(f"`{job}` was stopped meanwhile; to run it regardless, repeat the command")
    may_be_outdated = snapshot.waited_s < EVERY_S  # the queried node's schedule may be behind the leader's
    return Waiting(f"{job} to end", is_shown=True) if run_id in state.runs or may_be_outdated else Done(None)
