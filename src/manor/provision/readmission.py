"""Make machines members again that were removed, forgotten or reinstalled."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from manor.delivery.progress import Display
from manor.http.client import Client
from manor.provision.clusters import Cluster, Host, act
from manor.provision.joining import has_leader, in_parallel, wait_for
from manor.verwalter.models import NodeInfo, Status

ADMITTED_WITHIN_S: Final = 180.0


def readmit(cluster: Cluster, hosts: Sequence[Host], display: Display) -> None:
    """Wait until the leader counts each of these running machines, and no earlier installation of it."""

    def admit(host: Host) -> None:
        is_admitted = partial(_try_admit, cluster.agent(host), host, display)
        wait_for(ADMITTED_WITHIN_S, f"{host.login}: not admitted to the cluster", is_admitted)

    if has_leader(cluster):
        in_parallel(admit, hosts)


def _try_admit(agent: Client, host: Host, display: Display) -> bool:
    """One attempt. The leader may not see the machine yet, or not know yet that its former id is dead."""
    status: Status = agent.get("/v1/status", Status)
    if status.leader is None:
        return False
    nodes: dict[str, NodeInfo] = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
    if not any(node.is_self and node.id == status.leader.id for node in nodes.values()):
        return False  # a follower has responded in the leader's place
    node = nodes.get(status.hostname)
    if node is not None and not node.former_ids:
        return node.id == status.id
    display.node(host.login, "rejoining")
    response = act(agent, role="_cluster", action="admit_node", node=status.hostname)
    if not response and node is not None:
        display.say(f"{host.login}: its former machine id stays a member; this scheduler cannot forget nodes")
        return True
    return False
