"""Wait for the nodes that have not reported on a change, and name those that stay silent.

A missing report does not show that an instance has stopped. A new leader starts without reports, and a node that is
cut off keeps its instances.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Final

from manor.delivery.retry import retrying
from manor.deployment.services import ClusterView, role_state
from manor.http.client import Client
from manor.model.health.snapshot import name_nodes
from manor.model.responses import NodeInfo

REPORTED_WITHIN_S: Final = 45.0  # enough for an election, and for the new leader to declare a node dead


class ReportWait:
    """A wait until each node of a project has reported or is dead."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._deadline: float | None = None

    def is_over(self, view: ClusterView) -> bool:
        """Return whether the view has all the reports that can be expected."""
        nodes = _nodes_of(view, self._project).values()
        if all(node.report is not None or node.state == "dead" for node in nodes):
            self._deadline = None
            return True
        if self._deadline is None:
            self._deadline = time.monotonic() + REPORTED_WITHIN_S
        return time.monotonic() >= self._deadline


def warn_of_silent_nodes(agent: Client, projects: Collection[str], warn: Callable[[str], None]) -> None:
    """Name the nodes that may still run what a change has stopped or replaced. Raises ClientError."""
    if not projects:
        return
    nodes = retrying(lambda: agent.get("/v1/nodes?brief=1", dict[str, NodeInfo]))
    if not any(map(_is_silent, nodes.values())):
        return
    view = ClusterView.fetch(agent)
    for project in projects:
        warning = describe_silence(view, _nodes_of(view, project))
        if warning is not None:
            warn(f"{project}: {warning}")


def describe_silence(view: ClusterView, hosts: Collection[str]) -> str | None:
    """Return the warning for those of these nodes that do not report, or None if all do."""
    silent = [host for host, node in view.nodes.items() if host in hosts and _is_silent(node)]
    if not silent:
        return None
    subject = name_nodes(silent, "has", "have")
    return f"{subject} not confirmed the change, and may still run old instances; see `manor status`"


def _is_silent(node: NodeInfo) -> bool:
    return node.state != "alive" or node.report is None


def _nodes_of(view: ClusterView, project: str) -> dict[str, NodeInfo]:
    """Return the nodes that have ever run the project; with a custom scheduler, all."""
    state = role_state(view.schedule, project)
    hosts = view.nodes if state is None else state.hosts
    return {host: view.nodes[host] for host in hosts if host in view.nodes}
