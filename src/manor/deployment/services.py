"""Fetch the services of deployed projects. `model/views/services.py` derives their states."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.http.client import Client
from manor.model.responses import NodeInfo
from manor.model.views.services import ClusterServices
from manor.model.views.services import NotDeployed as NotDeployed
from manor.model.views.services import ServiceStatus as ServiceStatus
from manor.model.views.services import manual_counts as manual_counts
from manor.model.views.services import role_state as role_state


def schedule_of(envelope: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the schedule in a response of `/v1/schedule`."""
    return envelope.get("schedule") or envelope.get("data") or {}


class ClusterView(ClusterServices):
    """The cluster as a client reads it, from routes that older nodes have too."""

    @classmethod
    def fetch(cls, agent: Client) -> ClusterView:
        schedule = schedule_of(retrying(lambda: agent.get("/v1/schedule")))
        return cls(schedule, retrying(lambda: agent.get("/v1/nodes", dict[str, NodeInfo])))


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
