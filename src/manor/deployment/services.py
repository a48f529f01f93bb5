"""Select services of a deployed project by name."""

from __future__ import annotations

from collections.abc import Mapping

from manor.client.snapshot import ClusterView as ClusterView
from manor.client.snapshot import schedule_of as schedule_of
from manor.config.errors import ManorError
from manor.model.views.services import NotDeployed as NotDeployed
from manor.model.views.services import ServiceStatus as ServiceStatus
from manor.model.views.services import manual_counts as manual_counts
from manor.model.views.services import role_state as role_state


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
