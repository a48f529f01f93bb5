"""Keep the host names of stateful services that were deployed before manor set host names.

They had their node's name, and programs such as RabbitMQ find their data by it. Each daemon of a release records the
name that it keeps, which holds until the Compose file's `hostname` changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manor.deploy.client.connection import Connection
from manor.deploy.compose.process import HOSTNAME
from manor.deploy.compose.spec import ProjectSpec
from manor.deploy.deployment.queries import fetch_release
from manor.http.client import Client
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.responses import InstanceInfo, RoleInfo


def find_kept_hostnames(
    agent: Client | Connection, name: str, project: ProjectSpec, role: RoleInfo, running: ReleaseSpec
) -> dict[str, str]:
    """Return the name that each service keeps. `role` is the project in `/v1/roles`, and `running` its release."""
    daemons = running.daemons or _removed_daemons(agent, name, role)
    kept = {}
    for service in daemons.keys() & project.services.keys():
        daemon = daemons[service]
        nodes = {role.volumes[volume] for volume in daemon.named_volumes if volume in role.volumes}
        if not running.daemons and not nodes:
            continue  # its data was removed too
        record = daemon.hostname
        if record is not None:
            hostname = record.kept if record.stated == (project.services[service].hostname or "") else None
        else:  # without a named volume, its image may still have a VOLUME
            nodes = nodes or _nodes_of(agent, name, service)
            hostname = nodes.pop() if len(nodes) == 1 else None
        if hostname is not None and HOSTNAME.fullmatch(hostname):
            kept[service] = hostname
    return kept


def describe_kept_hostnames(release: ReleaseSpec, running: ReleaseSpec) -> Iterator[str]:
    """Yield a notice for each stateful service that keeps its host name for the first time."""
    for name, daemon in release.daemons.items():
        kept = daemon.hostname and daemon.hostname.kept
        is_known = running.daemons.get(name, ServiceRecord()).hostname is not None
        if kept and daemon.named_volumes and not is_known:
            yield f"`{name}` keeps the host name `{kept}`, which its data may depend on; change `hostname` to rename it"


def _nodes_of(agent: Client | Connection, role: str, daemon: str) -> set[str]:
    instances = agent.get("/v1/instances", list[InstanceInfo])
    return {instance.node for instance in instances if (instance.role, instance.daemon) == (role, daemon)}


def _removed_daemons(agent: Client | Connection, name: str, role: RoleInfo) -> Mapping[str, ServiceRecord]:
    """Return the daemons of a project that was removed and has left volumes."""
    return fetch_release(agent, name, role.newest_version).daemons if role.volumes else {}
