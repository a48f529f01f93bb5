"""How long the client waits for a response."""

import socket

import pytest

from manor.deploy.client.connection import Connection
from manor.http.client import Client, NoAnswer
from manor.model.actions import Restart
from manor.verwalter.api import actions, forwarding
from manor.verwalter.durability import MAJORITY_WITHIN_S
from tests.deploy.client.clock import virtual_clock as virtual_clock


def timeout_of(request, **settings):
    class Silent(socket.socket):
        def sendall(self, data):
            timeouts.append(self.gettimeout())
            raise TimeoutError

    timeouts = []
    with pytest.raises(NoAnswer) as raised:
        request(Client("node", dial=lambda *_: Silent(), **settings))
    assert f"within {timeouts[0]:g} s" in str(raised.value)
    return timeouts[0]


def send_action(agent):
    agent.send_action({"role": "shop", "action": "restart"})


def test_the_client_outwaits_every_node_that_may_hold_an_action():
    assert timeout_of(send_action) > forwarding.WITHIN_S > actions.ANSWER_WITHIN_S + MAJORITY_WITHIN_S
    assert timeout_of(lambda agent: agent.get("/v1/actions")) == 30


def test_actions_have_a_timeout_of_their_own(virtual_clock):
    assert timeout_of(lambda agent: Connection(agent).submit(Restart(role="shop")), answer_within_s=10) == 160
    assert timeout_of(send_action, action_within_s=2) == 2
