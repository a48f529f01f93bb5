"""Setup on a machine that was reinstalled so quickly that its former id is not yet known to be dead."""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec

from manor.deploy.client import wait
from manor.deploy.client.connection import Connection
from manor.deploy.provision import readmission
from manor.deploy.provision.clusters import Host
from manor.model.actions import ActionResult
from manor.model.cluster_actions import AdmitNode
from manor.model.responses import NodeInfo
from manor.verwalter.scheduler.input import list_members
from tests.deploy.client.clock import VirtualClock


def nodes_of_the_leader(dead):
    members = {id: SimpleNamespace(id=id, name="b", hostname="b", address="192.0.2.2") for id in ("new", "old")}
    membership = SimpleNamespace(
        members={id: member for id, member in members.items() if id != "old" or dead != "forgotten"},
        listed=members,
        is_called_dead=lambda id: id == "old" and dead,
        silence_s=lambda *_: 0,
        state=lambda *_: "alive",
    )
    identity = SimpleNamespace(id="a", name="a", hostname="a", host="192.0.2.1")
    leader = Mock(identity=identity, membership=membership, heard={}, errors_counted=dict)
    document = msgspec.to_builtins(list_members(leader, SimpleNamespace(latest={})))
    return msgspec.convert({name: entry | {"errors": {}} for name, entry in document.items()}, dict[str, NodeInfo])


def test_setup_waits_until_it_can_retire_the_former_id(monkeypatch):
    views = iter(map(nodes_of_the_leader, (False, True, "forgotten")))
    status = SimpleNamespace(id="new", hostname="b", leader=SimpleNamespace(id="a"))
    agent = SimpleNamespace(get=lambda path, _: status if path == "/v1/status" else next(views))
    monkeypatch.setattr(Connection, "submit", submit := Mock(return_value=ActionResult()))
    monkeypatch.setattr(wait, "clock", VirtualClock())
    cluster, host = SimpleNamespace(agent=lambda _: agent), Host(login="b", name="b", address="192.0.2.2")
    assert readmission.readmit(cluster, [host], Mock(), expects_leader=True)
    submit.assert_called_once_with(AdmitNode(node="b"))
