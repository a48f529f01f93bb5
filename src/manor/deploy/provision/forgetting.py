"""Take nodes that are down out of the cluster's quorum, also when the majority was lost with them."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from manor.cantal.query_client import PeersAnswer
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, fetch_schedule_or_empty
from manor.deploy.client.wait import Done, Outcome, Waiting
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import wait_on_node, wait_until
from manor.deploy.provision.removal_plan import ClusterView
from manor.http.client import Client, ClientError, NoConnection, NotAuthorised, Refused
from manor.model.cluster_actions import ForgetNode
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule

FORGOTTEN_WITHIN_S: Final = 120.0
GOSSIP_WITHIN_S: Final = 15.0


def read_view(agent: Client) -> ClusterView:
    return view_of(agent.get("/v1/nodes", dict[str, NodeInfo]), fetch_schedule_or_empty(agent))


def view_of(nodes: Mapping[str, NodeInfo], schedule: Schedule) -> ClusterView:
    return ClusterView(nodes, schedule.pins)


def forget_nodes(survivors: Cluster, agent: Client, names: Collection[str], *, recover: bool) -> None:
    """Return once a leader no longer counts these nodes. With `recover`, the survivors may elect one without them."""

    awaited = Waiting(f"a leader that has forgotten {', '.join(names)}", remedy="see `manor status`")

    def attempt() -> Outcome[None]:
        snapshot = ClusterSnapshot(agent)
        if snapshot.status.leader is None:
            if recover:
                for name in names:
                    note_departure(name)
                _give_up(survivors, names)
            error = snapshot.explain_no_leader()
            Connection(agent).leave()  # only this node may be cut off
            return replace(error.waiting, remedy=str(error))
        members = sorted(snapshot.brief_nodes.keys() & set(names))
        for name in members:  # refused while the leader still considers it alive
            try:
                with changes.attempt(membership_of(name), _describe_departure(name)):
                    agent.send_action(ForgetNode(node=name).to_document())
            except NotAuthorised as error:
                raise SetupFailed(str(error)) from error  # a ClientError would be retried
        return awaited if members or snapshot.status.schedule_id is None else Done(None)

    wait_on_node(attempt, awaited, FORGOTTEN_WITHIN_S)


def membership_of(node: str) -> str:
    """Return the subject under which a command records whether a node has left."""
    return f"membership of {node}"


def note_departure(node: str) -> None:
    changes.forget(node)  # its mode no longer matters
    changes.made(membership_of(node), _describe_departure(node))


def _describe_departure(node: str) -> str:
    return f"{node} may have left the cluster; repeat the command to complete that"


def _give_up(survivors: Cluster, names: Collection[str]) -> None:
    """Tell each survivor to give up the lost nodes, since all must count the same members."""
    for host in survivors.file.hosts:
        try:
            survivors.agent(host).send("POST", "/v1/recover", {"nodes": list(names)}, object)
        except NoConnection:
            continue  # it is down too, and learns of the change from the new leader
        except ClientError as error:
            # The node has not noticed the failure yet, so the caller repeats this.
            if isinstance(error, Refused) and error.status == 409:
                raise
            raise SetupFailed(f"{host.login}: {error}") from error


def forget_in_gossip(survivors: Cluster, name: str) -> None:
    """End the node's `NodeDown` alert. Without this, gossip forgets a dead node after two days."""
    with contextlib.suppress(ManorError):
        cantal = survivors.any_agent(CANTAL_PORT)

        def attempt() -> bool:
            peers = cantal.get("/v1/peers", PeersAnswer).peers
            for peer in (peer for peer in peers if peer.hostname == name):
                cantal.send("DELETE", f"/v1/peers/{peer.id}", into=object)  # refused until its failure is detected
            return True

        wait_until(attempt, Waiting(f"the other nodes to notice that {name} is gone"), GOSSIP_WITHIN_S)
