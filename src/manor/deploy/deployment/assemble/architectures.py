"""Choose the architecture of a project's images in a cluster that has several, and record it in the release."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from manor.deploy.compose.mounts import volume_name
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.scheduling import placement_rules
from manor.deploy.compose.service import Service
from manor.deploy.deployment.release import DeployFailed
from manor.model.declaration import holds
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.responses import NodeInfo, RoleInfo
from manor.vagga.image_store.platforms import parse_platform, without_variant


class _Pin(NamedTuple):
    """Why a service can run on only one architecture."""

    architecture: str
    key: tuple[str, ...]  # below `services`
    reason: str

    def __str__(self) -> str:
        return f"`{self.key[0]}` needs {self.architecture} ({self.reason})"


def node_architectures(nodes: Mapping[str, NodeInfo]) -> dict[str, str]:
    """Map nodes to architectures. Those that have not reported one are left out."""
    return {name: node.report.architecture for name, node in nodes.items() if node.report and node.report.architecture}


def project_architecture(
    project: Project, nodes: Mapping[str, NodeInfo], role: RoleInfo, running: ReleaseSpec
) -> str | None:
    """Return the architecture to build for, or None to record none.

    Volumes and constraints decide, then `platform`, then `choose_architecture`. Raises DeployFailed.
    """
    by_node = node_architectures(nodes)
    volumes = role.volumes
    available = set(by_node.values())
    if len(available | _recorded(running)) > 1:
        pins = [*_volume_pins(project, by_node, volumes, running), *_constraint_pins(project, nodes)]
        conflict = next((pin for pin in pins if pin.architecture != pins[0].architecture), None)
        if conflict:
            raise DeployFailed(
                f"{project.at('services', *conflict.key)}: {conflict}, but {pins[0]}, and a project is built "
                "for one architecture; place both on the same one, or split the project"
            )
        if pins:
            return pins[0].architecture
        platforms = (parse_platform(str(service.get("platform", ""))) for service in project.data["services"].values())
        requested = available & {without_variant(platform) for platform in platforms if platform}
        if len(requested) == 1:
            return requested.pop()
    return choose_architecture(by_node, running, {*role.nodes, *volumes.values()})


def _volume_pins(
    project: Project, nodes: Mapping[str, str], hosts: Mapping[str, str], running: ReleaseSpec
) -> Iterator[_Pin]:
    for name, service in project.spec.services.items():
        process = running.services.get(name, ServiceRecord())
        declared = (mount.source for mount in service.volumes if mount.source in project.spec.volumes)
        volumes = {volume_name(project, key) for key in declared}
        volumes.update(process.named_volumes, process.shipped_volumes)
        for volume in sorted(volumes & hosts.keys()):
            if architecture := nodes.get(hosts[volume], process.architecture):  # a dead node reports none
                yield _Pin(architecture, (name, "volumes"), f"its volume `{volume}` is on {hosts[volume]}")


def _constraint_pins(project: Project, nodes: Mapping[str, NodeInfo]) -> Iterator[_Pin]:
    by_node = node_architectures(nodes)
    labels = {host: node.report.labels for host, node in nodes.items() if node.report}
    for name in project.spec.services:
        # The compiler reports bad constraints.
        if rules := placement_rules(Service(name, project, Diagnostics())):
            hosts = [host for host in by_node if all(holds(rule, host, labels[host]) for rule in rules)]
            allowed = {by_node[host] for host in hosts}
            if len(allowed) == 1:
                key = (name, "deploy", "placement", "constraints")
                yield _Pin(allowed.pop(), key, "its constraints allow no other node")


def choose_architecture(nodes: Mapping[str, str], running: ReleaseSpec, used: Collection[str]) -> str | None:
    """Return the running release's architecture, else the most common among the `used` nodes, else among all.

    None if all nodes are alike and the running release has no record: adding one would make it a new release.
    """
    counts = Counter(nodes.values())
    recorded = _recorded(running)
    if not counts or (len(counts) == 1 and running.services and not recorded):
        return None
    in_use = Counter(nodes[name] for name in used if name in nodes)
    return max(sorted(counts), key=lambda name: (name in recorded, in_use[name], counts[name]))


def record_architecture(release: ReleaseSpec, architecture: str) -> ReleaseSpec:
    return release.map_services(lambda _, record: replace(record, architecture=architecture))


def record_if_rebuilt(release: ReleaseSpec, running: ReleaseSpec, nodes: Mapping[str, str]) -> ReleaseSpec:
    """Record the architecture in a release that is new anyway, before a node of another architecture joins."""
    new_images = {record.image for record in release.services.values()}
    old_images = {record.image for record in running.services.values()}
    available = set(nodes.values())
    if new_images == old_images or _recorded(release) or len(available) != 1:
        return release
    return record_architecture(release, available.pop())


def describe_restriction(nodes: Mapping[str, str], architecture: str | None) -> str | None:
    excluded = sorted(name for name, other in nodes.items() if architecture not in (None, other))
    if not excluded:
        return None
    return f"a project is built for one architecture, here {architecture}, so it does not run on {', '.join(excluded)}"


def _recorded(release: ReleaseSpec) -> set[str]:
    return {record.architecture for record in release.services.values() if record.architecture}
