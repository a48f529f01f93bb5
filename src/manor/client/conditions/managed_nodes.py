"""Whether the nodes can apply a change: a majority is connected, and verwalter runs where the project does.

A node whose verwalter is stopped is `unmanaged`. It keeps its instances and its traffic, but applies no change.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from manor.client.snapshot import Snapshot
from manor.client.wait import Done, Failed, Outcome, Waiting
from manor.model.names import name_nodes
from manor.model.responses import NodeInfo, Status
from manor.model.rules.majority import describe_lost_majority


def may_elect(status: Status) -> bool:
    return status.leader is not None or status.partition.majority or status.partition.minority_allowed


def has_majority(within_s: float, snapshot: Snapshot) -> Outcome[None]:
    """Enough nodes are connected to elect a leader. After `within_s`, it fails with the missing ones."""
    if may_elect(snapshot.status):
        return Done(None)
    missing = [name for name, node in snapshot.brief_nodes.items() if node.state != "alive" and not node.is_self]
    return Waiting("a majority", missing) if snapshot.waited_s < within_s else Failed(describe_lost_majority(missing))


def unmanaged_nodes(nodes: Mapping[str, NodeInfo]) -> set[str]:
    """Return the unmanaged nodes, except those in maintenance: no update waits for these."""
    return {host for host, node in nodes.items() if node.state == "unmanaged" and node.mode.mode != "maintenance"}


def describe_unmanaged(hosts: Collection[str]) -> str:
    return f"verwalter does not respond on {name_nodes(hosts)}"


def unmanaged_remedy(hosts: Collection[str]) -> str:
    return f"Run `systemctl start verwalter` on {name_nodes(hosts)}, or see `manor doctor`."


def unmanaged_services(project: str, within_s: float, snapshot: Snapshot) -> Outcome[dict[str, set[str]]]:
    """No instance of a project is on an unmanaged node. After `within_s`, it is done with the services that are."""
    unmanaged = unmanaged_nodes(snapshot.nodes)
    snapshot.require_leader()  # a follower cannot tell
    services: dict[str, set[str]] = {}
    for instance in snapshot.view.instances:
        if instance.role == project and instance.node in unmanaged:
            services.setdefault(instance.daemon, set()).add(instance.node)
    if services and snapshot.waited_s < within_s:
        return Waiting("verwalter", set().union(*services.values()))
    return Done(services)
