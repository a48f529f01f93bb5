"""Name the nodes that have not confirmed a change."""

from __future__ import annotations

from collections.abc import Callable, Collection

from manor.client.conditions.reports import is_silent, project_nodes
from manor.client.connection import Connection
from manor.deployment.services import ClusterView
from manor.http.client import Client
from manor.model.names import name_nodes
from manor.model.responses import NodeInfo


def warn_of_silent_nodes(agent: Client, projects: Collection[str], warn: Callable[[str], None]) -> None:
    """Name the nodes that may still run what a change has stopped or replaced. Raises ClientError."""
    if not projects:
        return
    nodes = Connection(agent).get("/v1/nodes?brief=1", dict[str, NodeInfo])
    if not any(map(is_silent, nodes.values())):
        return
    view = ClusterView.fetch(agent)
    for project in projects:
        warning = describe_silence(view, project_nodes(view, project))
        if warning is not None:
            warn(f"{project}: {warning}")


def describe_silence(view: ClusterView, hosts: Collection[str]) -> str | None:
    """Return the warning for those of these nodes that do not report, or None if all do."""
    silent = [host for host, node in view.nodes.items() if host in hosts and is_silent(node)]
    if not silent:
        return None
    subject = name_nodes(silent, "has", "have")
    return f"{subject} not confirmed the change, and may still run old instances; see `manor status`"
