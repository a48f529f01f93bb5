"""What a drain can move off a node, and how far it has come. Pure.

The scheduler calls a node drained once it has scheduled nothing there, while containers still stop; and never if the
node has a volume. So this reads the nodes' reports.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.runs.one_off import declared_daemons
from manor.model.declaration import Daemon, PerNode, holds
from manor.model.reports import ENDED, NodeReport
from manor.model.role_state import Setup


class Tie(StrEnum):
    """Why a service cannot leave a node."""

    VOLUME = "its volume is there"
    HOST_PATH = "its host paths are there"
    GLOBAL = "it is global"
    NO_NODE = "no other node is active"
    PLACEMENT = "its placement allows no other active node"


@dataclass(frozen=True, slots=True)
class Resident:
    """A service that is scheduled on the node, or still runs there."""

    name: str  # PROJECT/SERVICE
    tie: Tie | None
    pauses: bool  # without the node: it serves there, and nowhere else
    obstacle: str | None  # why its replacement has no node, although all have the image, or does not start


def residents(view: ClusterView, node: str) -> Iterator[Resident]:
    """Yield the services that are scheduled on a node or still run there, with what keeps each from moving."""
    active_nodes = {
        name: info.report
        for name, info in view.nodes.items()
        if name != node and info.state != "dead" and info.mode.mode == "active"
    }
    for project, role in view.projects.items():
        for name, service in view.services(project).items():
            hosts = [instance.node for instance in service.instances]
            if node not in hosts and node not in view.reported_instances(project, name):
                continue
            serving = {
                instance.node for instance in service.instances if instance.state == "ready" and not instance.exited
            }
            images = {setup.image for setup in _setups(view, project, name)}
            is_delivered = all(_has_images(report, role.sandbox, images) for report in active_nodes.values())
            failures = [
                f"it fails on {instance.node}"
                for instance in service.instances
                if instance.state == "failing" and instance.node != node
            ]
            unplaced = role.unplaced_reasons.get(name) if is_delivered else None
            yield Resident(
                name=f"{project}/{name}",
                tie=_tie(view, node, project, name, hosts, active_nodes),
                pauses=serving == {node},
                obstacle=(unplaced or next(iter(failures), None)) if node in hosts else None,
            )


def host_writers(view: ClusterView, node: str) -> list[str]:
    """Return the native daemons that run only on the node and write to its paths, yet would move without those."""
    report = view.nodes[node].report if node in view.nodes else None
    reported = (report.instances if report else None) or {}
    writers = {
        f"{instance.role}/{instance.daemon}"
        for instance in view.instances
        if instance.node == node and instance.name in reported and reported[instance.name].writes_to_host is True
    }
    return [
        resident.name
        for resident in residents(view, node)
        if resident.name in writers and resident.pauses and resident.tie is None
    ]


def describe_residents(staying: Iterable[Resident]) -> str:
    return ", ".join(f"{resident.name} ({resident.tie or resident.obstacle})" for resident in staying)


def runs_on(view: ClusterView, node: str) -> list[str]:
    """Return the jobs and one-off containers that the node runs, or is about to start."""
    names = []
    for project in view.projects:
        running = [run for run in view.runs(project) if run.node == node]
        starting = _assigned_jobs(view, project, node) - {run.service for run in running}
        names += [f"{project}/{run.name}" for run in running]
        names += [f"{project}/{job}" for job in sorted(starting)]
    return names


def _assigned_jobs(view: ClusterView, project: str, node: str) -> set[str]:
    """Return the jobs that the scheduler has given to a node, and whose end that node has not reported."""
    state = view.schedule.state_of(project)
    report = view.nodes[node].report if node in view.nodes else None
    if state is None or report is None:
        return set()
    ended = {id for id, job in report.jobs.items() if job.status in ENDED}
    runs = [run for id, run in state.runs.items() if run.host == node and id not in ended]
    return {run.command for run in runs if run.backup is None and not run.abandoned}


def _setups(view: ClusterView, project: str, service: str) -> list[Setup]:
    state = view.schedule.state_of(project)
    if state is None:
        return []
    return [slot.daemons[service] for slot in state.slots.values() if service in slot.daemons]


def _has_images(report: NodeReport | None, sandbox: str | None, images: set[str]) -> bool:
    facts = None if report is None else report.sandboxes.get(sandbox or "")
    return facts is not None and images <= facts.images.keys()


def _tie(
    view: ClusterView,
    node: str,
    project: str,
    service: str,
    hosts: list[str],
    active_nodes: dict[str, NodeReport | None],
) -> Tie | None:
    """Return why a service cannot leave a node, or None if it can."""
    if node not in hosts:
        return None  # it is stopping
    for setup in _setups(view, project, service):
        pins = (view.volume_pin(project, volume) for volume in (*setup.volumes, *setup.shipped_volumes))
        if any(pin is not None and pin.host == node and not pin.can_fail_over for pin in pins):
            return Tie.VOLUME
    if (state := view.schedule.state_of(project)) is not None and node in state.homes.get(service, ()):
        return Tie.HOST_PATH
    daemon = declared_daemons(view, project).get(service, Daemon())
    if isinstance(daemon.instances, PerNode) or service in view.schedule.role(project).per_node:
        return Tie.GLOBAL
    if not active_nodes:
        return Tie.NO_NODE
    if view.nodes[node].mode.mode == "drain" and service not in view.project(project).unplaced:
        return None  # its replacement has a node
    rules = daemon.placement
    for name, report in active_nodes.items():
        if report is None:
            return None
        has_room = rules.max_per_node is None or hosts.count(name) < rules.max_per_node
        if has_room and all(holds(rule, name, report.labels) for rule in rules.require):
            return None
    return Tie.PLACEMENT
