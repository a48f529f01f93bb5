"""What can be concluded from the nodes' reports, and what cannot.

A missing report does not show that an instance has stopped. A new leader starts without reports, and a node that is
cut off, or whose verwalter is stopped, keeps its instances.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.timeouts import REJOINS_WITHIN_S
from manor.deploy.client.wait import Done, Outcome, Unknown, Waiting
from manor.model.names import name_nodes
from manor.model.responses import InstanceInfo, NodeInfo
from manor.model.views.services import instance_pattern


def is_silent(node: NodeInfo) -> bool:
    return node.state != "alive" or node.report is None


def silent_nodes(view: ClusterView) -> list[str]:
    return [host for host, node in view.nodes.items() if is_silent(node)]


def project_nodes(view: ClusterView, project: str) -> dict[str, NodeInfo]:
    """Return the nodes that have ever run the project; with a custom scheduler, all."""
    state = view.schedule.state_of(project)
    hosts = view.nodes if state is None else state.hosts
    return {host: view.nodes[host] for host in hosts if host in view.nodes}


def unreported_nodes(view: ClusterView, project: str) -> list[str]:
    """Return the nodes that may run anything of the project, for all that the leader knows. Dead ones are left out."""
    nodes = project_nodes(view, project)
    return [host for host, node in nodes.items() if node.report is None and node.state != "dead"]


def dead_nodes_with(view: ClusterView, project: str, services: Collection[str] | None = None) -> list[str]:
    """Return the dead nodes that ran one of these services, or any of the project, or that have left no report."""
    pattern = instance_pattern(view.schedule.sandbox_of(project), services)
    return [
        host
        for host, node in project_nodes(view, project).items()
        if node.state == "dead" and (node.report is None or any(map(pattern.fullmatch, node.report.instances or ())))
    ]


def require_reports(view: ClusterView, hosts: Collection[str], consequence: str) -> None:
    """Raise Unknown if one of these nodes is neither dead nor reporting. The text ends with `consequence`."""
    nodes = {host: node for host, node in view.nodes.items() if host in hosts and node.state != "dead"}
    silent = [host for host, node in nodes.items() if is_silent(node)]
    if silent:
        stopped = unmanaged_nodes(nodes)
        remedy = unmanaged_remedy(stopped) if stopped else "see `manor status`"
        raise Unknown("manor to respond", silent, text=f"{describe_silent(silent)}, so {consequence}; {remedy}")


def unmanaged_nodes(nodes: Mapping[str, NodeInfo]) -> set[str]:
    """Return the nodes whose verwalter is stopped, except those in maintenance: no update waits for these."""
    return {host for host, node in nodes.items() if node.state == "unmanaged" and node.mode.mode != "maintenance"}


def describe_silent(hosts: Collection[str]) -> str:
    return f"manor on {name_nodes(hosts)} does not respond"


def unmanaged_remedy(hosts: Collection[str]) -> str:
    return f"run `systemctl start verwalter` on {name_nodes(hosts)}, or see `manor doctor`"


def unmanaged_services(
    project: str, services: Collection[str] | None, snapshot: ClusterSnapshot
) -> Outcome[dict[str, set[str]]]:
    """Give verwalter the time to restart. Done with those of the services, or of all, that are still without it."""
    unmanaged = unmanaged_nodes(snapshot.nodes)
    snapshot.require_leader()  # a follower cannot tell
    hosts: dict[str, set[str]] = {}
    for instance in snapshot.view.instances:
        if (
            instance.role == project
            and instance.node in unmanaged
            and (services is None or instance.daemon in services)
        ):
            hosts.setdefault(instance.daemon, set()).add(instance.node)
    if hosts and snapshot.waited_s < REJOINS_WITHIN_S:
        return Waiting("manor to respond", set().union(*hosts.values()))
    return Done(hosts)


def reported_age_s(view: ClusterView, instance: InstanceInfo) -> float:
    """Return how long an instance had been in its state when its node last reported."""
    report = view.nodes[instance.node].report if instance.node in view.nodes else None
    if report is None or instance.since is None:
        return 0.0
    return max(0, report.at - instance.since) / 1000
