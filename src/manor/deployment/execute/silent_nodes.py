"""Name the nodes that cannot apply a change, or have not confirmed one."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final

from manor.client.conditions.managed_nodes import (
    describe_unmanaged,
    unmanaged_nodes,
    unmanaged_remedy,
    unmanaged_services,
)
from manor.client.conditions.reports import is_silent, project_nodes
from manor.client.connection import Connection
from manor.deployment.release import DeployFailed
from manor.deployment.services import ClusterView
from manor.http.client import Client
from manor.model.names import name_nodes
from manor.model.responses import NodeInfo

_RESTARTS_WITHIN_S: Final = 15.0  # as in an upgrade


def require_managed_nodes(reads: Connection, project: str, nodes: Mapping[str, NodeInfo], outcome: str) -> None:
    """Raise DeployFailed if an instance of the project is on a node whose verwalter is stopped. No update could end.

    `nodes` are those that were read for the plan, if any. `outcome` says what has therefore not happened.
    """
    if not unmanaged_nodes(nodes or reads.get("/v1/nodes?brief=1", dict[str, NodeInfo])):
        return
    services = reads.wait(partial(unmanaged_services, project, _RESTARTS_WITHIN_S), within_s=math.inf)
    if services:
        hosts = set[str]().union(*services.values())
        raise DeployFailed(
            f"{outcome}: {describe_unmanaged(hosts)}, where {project} runs {', '.join(sorted(services))}\n"
            f"{unmanaged_remedy(hosts)} Then repeat this command; --no-follow begins on the other nodes at once."
        )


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
