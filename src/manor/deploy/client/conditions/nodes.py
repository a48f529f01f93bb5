"""Conditions on the cluster's members and their reports."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from manor.deploy.client.conditions.services import settles_within_s
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import REJOINS_WITHIN_S, REPORT_ARRIVES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.model.responses import NodeInfo, RoleInfo, Status

DRAINED_WITHIN_S: Final = 600.0


def may_elect(status: Status) -> bool:
    return status.leader is not None or status.partition.majority or status.partition.minority_allowed


def has_majority(snapshot: ClusterSnapshot) -> Outcome[None]:
    """Enough nodes are connected to elect a leader. A verwalter that has just started has heard from none."""
    if may_elect(snapshot.status):
        return Done(None)
    error = snapshot.explain_no_leader()
    return error.waiting if snapshot.waited_s < REJOINS_WITHIN_S else Failed(str(error))


def due_to_report(nodes: Mapping[str, NodeInfo]) -> list[str]:
    """Return the live nodes that the leader has no report from, as just after an election."""
    return [name for name, node in nodes.items() if node.state == "alive" and node.report is None]


def reports_arrived(snapshot: ClusterSnapshot) -> Outcome[None]:
    """Give the nodes a moment to report to a new leader."""
    unreported = due_to_report(snapshot.brief_nodes)
    if unreported and snapshot.waited_s < REPORT_ARRIVES_WITHIN_S:
        return Waiting("manor to respond", unreported)
    return Done(None)


def drains_within_s(projects: Iterable[RoleInfo]) -> float:
    """Return how long a drain may take: a replacement starts, and then the old instance stops."""
    return max([DRAINED_WITHIN_S, *(2 * settles_within_s(project) for project in projects)])


def node_drained(name: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    """Wait until the scheduler has nothing left on a node."""
    node = snapshot.brief_nodes.get(name)
    if node is not None and node.mode.drained:
        return Done(None)
    within_s = drains_within_s(role for role in snapshot.roles.values() if name in role.nodes)
    return Waiting("the end of the drain", [name], remedy="`manor status` shows what cannot move", within_s=within_s)


def node_left(name: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    """Wait until another node leads, and no longer counts this one."""
    leader = snapshot.status.leader
    if leader is None or leader.hostname == name or name in snapshot.brief_nodes:
        return Waiting(f"{name} to leave the cluster", remedy="see `manor node list`")
    return Done(None)
