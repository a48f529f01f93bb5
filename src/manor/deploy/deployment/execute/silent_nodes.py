"""Name the nodes that cannot apply a change, or have not confirmed one."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial

from manor.deploy.client.conditions.reports import (
    dead_nodes_with,
    describe_silent,
    is_silent,
    project_nodes,
    unmanaged_nodes,
    unmanaged_remedy,
    unmanaged_services,
)
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.client.wait import to_stderr
from manor.deploy.deployment.release import DeployFailed
from manor.model.names import name_nodes
from manor.model.responses import NodeInfo


def require_managed_nodes(
    connection: Connection,
    project: str,
    nodes: Mapping[str, NodeInfo],
    outcome: str,
    restarted: Collection[str] | None = None,
) -> None:
    """Raise DeployFailed if an instance of the project is on a node whose verwalter is stopped. No update could end.

    Args:
        nodes: those that were read for the plan, if any.
        outcome: what has therefore not happened.
        restarted: the services that matter, if the release stays.
    """
    if not unmanaged_nodes(nodes or connection.get("/v1/nodes?brief=1", dict[str, NodeInfo])):
        return
    services = connection.wait(partial(unmanaged_services, project, restarted), within_s=math.inf)
    if services:
        hosts = set[str]().union(*services.values())
        alternative = "" if restarted else "; --no-follow begins on the other nodes at once"
        raise DeployFailed(
            f"{outcome}: {describe_silent(hosts)}, where {project} runs {', '.join(sorted(services))}\n"
            f"First {unmanaged_remedy(hosts)}. Then repeat this command{alternative}."
        )


def refuse_cut_off_nodes(
    connection: Connection, project: str, services: Collection[str] | None, is_running: Callable[[str], bool]
) -> None:
    """Raise DeployFailed if stopped services may go on serving, on a node that only the cluster takes for dead."""
    connection = connection.reporting_to(to_stderr)
    if all(node.state != "dead" for node in connection.get("/v1/nodes?brief=1", dict[str, NodeInfo]).values()):
        return
    hosts = list(filter(is_running, dead_nodes_with(connection.view(), project, services)))
    if hosts:
        what = project if services is None else ", ".join(f"{project}/{name}" for name in services)
        raise DeployFailed(
            f"{what} may still run: {name_nodes(hosts, 'is', 'are')} cut off from the cluster, but not off; "
            "repair the network (`manor doctor`) or switch the machine off, and repeat this command"
        )


def warn_of_silent_nodes(connection: Connection, projects: Collection[str], warn: Callable[[str], None]) -> None:
    """Name the nodes that may still run what a change has stopped or replaced. Raises ClientError."""
    if not projects:
        return
    if not any(map(is_silent, connection.get("/v1/nodes?brief=1", dict[str, NodeInfo]).values())):
        return
    view = connection.view()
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
