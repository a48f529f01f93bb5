"""Released programs send and apply actions as keywords and documents."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from manor.cli.nodes import removal
from manor.client import connection
from manor.deployment.execute import updates
from manor.deployment.execute.scaling import send_counts
from manor.model.role_state import ClusterState
from manor.verwalter.ctl import actions as ctl
from manor.verwalter.scheduler.roles import operator_actions
from manor.volume_operations.access import VolumeAccess
from manor.volumes.policy.actions import PinActions

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
OWN = {"action": "paint", "colour": "red"}
RESPONSE = {"ok": True, "message": "done", "custom": 1}


class Agent:
    def send_action(self, action):
        self.sent = {key: value for key, value in action.items() if key != "request_id"}
        return RESPONSE


@pytest.mark.parametrize(
    ("send", "fields", "result"),
    [
        (lambda agent: connection.act(agent, **OWN), {}, RESPONSE),
        (lambda agent: connection.Connection(agent).act(**OWN), {}, RESPONSE),
        (lambda agent: updates.send_action(agent, "a", **OWN), {"role": "a"}, None),
        (
            lambda agent: updates.send_checked_action(agent, "a", (), print, "", **OWN),
            {"role": "a", "accepted_hazards": []},
            None,
        ),
        (lambda agent: removal.node_action(agent, node="n", **OWN), {"role": "_cluster", "node": "n"}, "done"),
        (
            lambda agent: VolumeAccess(None, agent, print, "1").act(key="a/b", **OWN),
            {"role": "_cluster", "volume": "a/b", "id": "1"},
            "done",
        ),
    ],
)
def test_any_keywords_are_sent(send, fields, result):
    agent = Agent()
    assert send(agent) == result
    assert agent.sent == OWN | fields


def test_unlocking_sends_any_keywords():
    agent = Agent()
    VolumeAccess(None, agent, print, "1").unlock("a/b", colour="red")
    assert agent.sent == {"role": "_cluster", "action": "unlock_volume", "volume": "a/b", "id": "1", "colour": "red"}


def test_options_without_the_later_flags():
    agent = Agent()
    ctl.update(SimpleNamespace(client=agent, json=False), Namespace(role="a", what="revert", version=None))
    assert agent.sent == {"role": "a", "action": "revert", "accepted_hazards": []}


def test_documents_are_applied():
    cluster = ClusterState()
    nodes = {"n": SimpleNamespace(state="alive")}
    operator_actions.allow_domain(cluster, {"domain": "a.example.com", "project": "a"}, 5)
    operator_actions.apply_to_cluster(cluster, nodes, {"action": "drain_node", "node": "n", "deadline": "1s"}, 5)
    PinActions(cluster.volumes, [], (), nodes, 5, {}).apply({"action": "pin_volume", "volume": "a/b", "node": "n"})
    assert cluster.allowed_domains["a.example.com"].role == "a"
    assert cluster.modes["n"].until_ts == 1005
    assert cluster.volumes["a/b"].host == "n"


def test_a_step_still_takes_a_bare_client():
    sent = []
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        send_counts(agent=SimpleNamespace(send_action=sent.append), project="shop", counts={"web": 2})
    assert [(action["action"], action["daemon"], action["count"]) for action in sent] == [("scale", "web", 2)]
