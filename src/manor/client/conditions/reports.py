"""What can be concluded from the nodes' reports, and what cannot.

A missing report does not show that an instance has stopped. A new leader starts without reports, and a node that is
cut off, or whose verwalter is stopped, keeps its instances.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from manor.client.snapshot import ClusterView
from manor.client.wait import Unknown
from manor.model.responses import InstanceInfo, NodeInfo
from manor.model.views.services import role_state


def is_silent(node: NodeInfo) -> bool:
    return node.state != "alive" or node.report is None


def silent_nodes(view: ClusterView) -> list[str]:
    return [host for host, node in view.nodes.items() if is_silent(node)]


def project_nodes(view: ClusterView, project: str) -> dict[str, NodeInfo]:
    """Return the nodes that have ever run the project; with a custom scheduler, all."""
    state = role_state(view.schedule, project)
    hosts = view.nodes if state is None else state.hosts
    return {host: view.nodes[host] for host in hosts if host in view.nodes}


def unreported_nodes(view: ClusterView, project: str) -> list[str]:
    """Return the nodes that may run anything of the project, for all that the leader knows. Dead ones are left out."""
    nodes = project_nodes(view, project)
    return [host for host, node in nodes.items() if node.report is None and node.state != "dead"]


def require_reports(view: ClusterView, hosts: Collection[str], consequence: str) -> None:
    """Raise Unknown if one of these nodes is neither dead nor reporting. The text ends with `consequence`."""
    nodes = {host: node for host, node in view.nodes.items() if host in hosts and node.state != "dead"}
    silent = sorted(host for host, node in nodes.items() if is_silent(node))
    if silent:
        text = f"verwalter on {', '.join(silent)} does not report, so {consequence}; see `manor status`"
        raise Unknown("verwalter to report", silent, text=text)


class StateAges(msgspec.Struct):
    """Tells how long instances have been in their states. A report shows that only up to the time it was sent."""

    _entered_at: dict[tuple[str, str], tuple[tuple[str, int], float]] = {}

    def seconds(self, view: ClusterView, instance: InstanceInfo, now: float) -> float:
        """Return the age of an instance's state. Call it for every snapshot, or a change may be missed."""
        key = instance.node, instance.name
        state = instance.state, instance.restarts
        if key not in self._entered_at or self._entered_at[key][0] != state:
            self._entered_at[key] = state, now - _reported_age_s(view, instance)
        return now - self._entered_at[key][1]


def _reported_age_s(view: ClusterView, instance: InstanceInfo) -> float:
    report = view.nodes[instance.node].report if instance.node in view.nodes else None
    if report is None or instance.since is None:
        return 0.0
    return max(0, report.at - instance.since) / 1000
