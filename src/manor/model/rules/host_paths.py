"""Keep a Compose service on the node whose directories it writes to, as Docker does.

No node reports such a directory, so the role's state records where each service has run. That holds until the node is
forgotten, or the service's constraints exclude it. Services that mount the same directory start on the same node.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePosixPath

from manor.model.declaration import PerNode
from manor.model.rules.role import RoleRound
from manor.model.volumes.mounts import HOST, paths_overlap


def host_paths(role: RoleRound, service: str) -> set[PurePosixPath]:
    """Return the written host paths that tie a daemon or command to a node. None ties one that runs on every node."""
    releases = (role.release_in(slot) for slot in role.state.slots)
    records = (release.services.get(service) for release in releases if release.project is not None)
    paths = {
        mount.source for record in records if record for mount in record.volume_mounts.values() if mount.volume == HOST
    }
    return set() if not paths or _runs_everywhere(role, service) else paths


def home_nodes(role: RoleRound, service: str) -> list[str]:
    """Return the nodes that have a service's host paths. Without any, it may start on any node."""
    paths = host_paths(role, service)
    if not paths:
        return []
    sharers = (other for other in _services(role) if paths_overlap(paths, host_paths(role, other)))
    return _known_homes(role, service, [service]) or _known_homes(role, service, list(sharers))


def record_homes(role: RoleRound) -> None:
    """Note where the services with host paths run. An update changes nothing until it ends, for it may be undone."""
    homes = dict(role.state.homes)
    for service in _services(role):
        if not host_paths(role, service):
            homes.pop(service, None)
        elif (hosts := sorted(set(_present_hosts(role, service)))) and (
            role.state.update is None or service not in homes
        ):
            homes[service] = hosts
    role.state.homes = dict(sorted(homes.items()))


def describe_homes(hosts: list[str]) -> str:
    return f"its host paths are on {' and '.join(hosts)}"


def _known_homes(role: RoleRound, service: str, sharers: list[str]) -> list[str]:
    """Return the nodes of some services that the cluster still has, and that the service's constraints allow."""
    daemon = role.declaration.daemons.get(service)
    rules = () if daemon is None else daemon.placement.require
    recorded = {host for name in sharers for host in role.state.homes.get(name, ())}
    present = {host for name in sharers for host in _present_hosts(role, name)}
    for hosts in (recorded, present):
        nodes = (role.nodes[host] for host in sorted(hosts) if host in role.nodes)
        if allowed := [node.host for node in nodes if not (node.reported and node.unmet(rules))]:
            return allowed
    return []


def _present_hosts(role: RoleRound, service: str) -> Iterator[str]:
    for counts in role.state.place.get(service, {}).values():
        yield from counts
    yield from (run.host for run in role.state.runs.values() if run.command == service)


def _services(role: RoleRound) -> list[str]:
    return [*role.declaration.daemons, *role.declaration.commands]


def _runs_everywhere(role: RoleRound, service: str) -> bool:
    if service in role.declaration.daemons:
        return isinstance(role.declaration.daemons[service].instances, PerNode)
    return service in role.declaration.commands and role.declaration.commands[service].on == "each"
