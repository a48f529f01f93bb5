"""How long the client waits for a response."""

import socket

import pytest

from manor.http.client import Client, NoAnswer
from manor.verwalter.api import actions, forwarding
from manor.verwalter.durability import MAJORITY_WITHIN_S


def timeout_of(method, path, **settings):
    class Silent(socket.socket):
        def sendall(self, data):
            timeouts.append(self.gettimeout())
            raise TimeoutError

    timeouts = []
    with pytest.raises(NoAnswer) as raised:
        Client("node", dial=lambda *_: Silent(), **settings).send(method, path)
    assert f"within {timeouts[0]:g} s" in str(raised.value)
    return timeouts[0]


def test_the_client_outwaits_every_node_that_may_hold_an_action():
    assert timeout_of("POST", "/v1/action") > forwarding.WITHIN_S > actions.ANSWER_WITHIN_S + MAJORITY_WITHIN_S
    assert timeout_of("GET", "/v1/actions") == 30


def test_a_chosen_timeout_also_holds_for_actions():
    assert timeout_of("POST", "/v1/action", answer_within_s=2) == 2
    assert timeout_of("POST", "/v1/action", action_within_s=30) == 30
