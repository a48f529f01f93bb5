"""A command sends its action again while the leader changes, and never hides that the action may have lasted."""

from types import SimpleNamespace

import pytest

from manor.deploy.client.connection import Connection
from manor.http.client import NoConnection, Refused
from manor.model.actions import ActionResult, Restart
from tests.deploy.client.clock import virtual_clock as virtual_clock

pytestmark = pytest.mark.usefixtures("virtual_clock")
UNCONFIRMED = Refused("it may not last", 504, {"code": "unconfirmed"})
NO_LEADER = Refused("no leader is known", 503, {})
REFUSAL = {"ok": False, "error": "unknown node"}


def agent_with(*outcomes):
    """Return an agent that has these outcomes in turn, and repeats the last."""
    sent = []

    def send_action(action):
        outcome = outcomes[min(len(sent), len(outcomes) - 1)]
        sent.append(action)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return SimpleNamespace(send_action=send_action, sent=sent)


def restart(agent):
    return Connection(agent).submit(Restart(role="site"))


def test_an_action_keeps_its_id_and_the_next_gets_another():
    agent = agent_with(UNCONFIRMED, NO_LEADER, NoConnection("it restarts"), {"ok": True})
    assert restart(agent) == restart(agent) == ActionResult()
    *attempts, following = (action["request_id"] for action in agent.sent)
    assert attempts == 4 * attempts[:1] and following not in attempts


def test_a_refusal_is_final():
    assert restart(agent_with(NO_LEADER, REFUSAL, {"ok": True})) == ActionResult(**REFUSAL)
    with pytest.raises(Refused, match="not yours"):
        restart(agent_with(Refused("not yours", 400, {}), {"ok": True}))


@pytest.mark.parametrize(("later", "shown"), [(NO_LEADER, "no leader is known"), (REFUSAL, "unknown node")])
def test_a_later_failure_says_that_the_action_may_have_lasted(later, shown):
    agent = agent_with(UNCONFIRMED, later)
    with pytest.raises(Refused) as raised:
        restart(agent)
    assert str(raised.value) == f"it may not last (sent again: {shown})"


def test_an_action_without_a_response_is_not_reported_as_refused_later():
    with pytest.raises(NoConnection, match=r"it is off \(sent again: not the leader\)"):
        restart(agent_with(NoConnection("it is off"), Refused("not the leader", 503, {"code": "not-leader"})))
