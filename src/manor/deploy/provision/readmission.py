"""Make machines members again that were removed, forgotten or reinstalled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manor.deploy.client.connection import Connection
from manor.deploy.client.wait import Waiting
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.joining import has_leader, in_parallel, wait_until
from manor.http.client import Client
from manor.image_delivery.progress import Display
from manor.model.cluster_actions import AdmitNode
from manor.model.responses import NodeInfo, Status

ADMITTED_WITHIN_S: Final = 180.0


def readmit(cluster: Cluster, hosts: Sequence[Host], display: Display, *, expects_leader: bool = False) -> bool:
    """Wait until the leader counts each of these running machines, and no earlier installation of it.

    Returns whether that needed a change. With `expects_leader`, a moment without one is no reason to skip this.
    """
    if not (expects_leader or has_leader(cluster)):
        return False
    return any(in_parallel(lambda host: _admit(cluster.agent(host), host, display), hosts))


def _admit(agent: Client, host: Host, display: Display) -> bool:
    was_missing = False

    def attempt() -> bool:
        """Ask the leader to admit the machine, and return whether that is settled.

        The leader may not see the machine yet, or not know yet that its former id is dead.
        """
        nonlocal was_missing
        status = agent.get("/v1/status", Status)
        nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        if status.leader is None or not any(node.is_self and node.id == status.leader.id for node in nodes.values()):
            return False  # this is not the leader's view
        node = nodes.get(status.hostname)
        if node is not None and not node.former_ids:
            return node.id == status.id and not node.ambiguous
        result = Connection(agent).submit(AdmitNode(node=status.hostname))
        if result and result.ok and not was_missing:
            was_missing = True
            display.node(host.login, "rejoining")
        if node is not None and result is None:
            display.say(f"{host.login}: its former machine id stays a member; this scheduler cannot forget nodes")
            return True
        return False

    wait_until(attempt, Waiting(f"the leader to admit {host.login}", remedy="see `manor status`"), ADMITTED_WITHIN_S)
    return was_missing
