"""Select services of a deployed project by name."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from manor.config.errors import ManorError, NotFound
from manor.deploy.client.snapshot import ClusterView
from manor.model.names import name_instance
from manor.model.schedule_parts import Schedule
from manor.model.views.services import NotDeployed, ServiceStatus


def pick_services(services: Mapping[str, ServiceStatus], names: list[str], project: str) -> list[ServiceStatus]:
    """Return the named services, or all. Raises NotDeployed."""
    for name in names:
        if name not in services:
            raise NotDeployed(f"`{project}` has no deployed service `{name}`; it has {', '.join(services) or 'none'}")
    return [services[name] for name in dict.fromkeys(names or services)]


def long_running(view: ClusterView, project: str, names: list[str]) -> list[ServiceStatus]:
    """Return the named services, or all that are not jobs. Every name is checked before anything changes."""
    services = pick_services(view.services(project), names, project)
    for service in services if names else ():
        if service.state == "job":
            remedy = f"`manor run {project}/{service.service}` starts it once"
            if service.job is not None and service.service in view.scheduled_jobs(project):
                remedy += f", and `manor stop {project}/{service.service}` pauses its schedule"
            raise ManorError(f"`{service.service}` is a job and has no instances; {remedy}")
    return [service for service in services if service.state != "job"]


def choose_instances(
    schedule: Schedule, role: str, daemon: str, nodes: Collection[str], index: int | None
) -> tuple[str, list[str]]:
    """Pick one of `nodes`, preferably with a ready instance. Returns it and the service's instance names there."""
    sandbox = schedule.sandbox_of(role)
    placed: dict[str, list[str]] = {}
    for placement in schedule.placements:
        if (placement.role, placement.daemon) == (role, daemon):
            for number in placement.indexes:
                instance = f"{sandbox}/{placement.process}.{number}"
                if index in (None, number) or name_instance(instance).endswith(f".{index}"):
                    placed.setdefault(placement.host, []).append(instance)
    if not placed:
        raise NotFound(f"`{role}/{daemon}` has no instance{'' if index is None else f' {index}'}; see `manor status`")
    ready = schedule.ready_hosts(role, daemon)
    chosen = min((node for node in placed if node in nodes), key=lambda node: node not in ready, default=None)
    if chosen is None:
        raise ManorError(f"`{role}/{daemon}` runs on {', '.join(placed)}; name one with --node or --cluster USER@HOST")
    return chosen, placed[chosen]
