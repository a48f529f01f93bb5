"""The connection reuses responses, fetches only what a condition reads, and trusts no node without a leader."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import NoLeader
from manor.deploy.client.wait import Done, Waiting
from manor.http.client import NoConnection, Refused
from manor.model.actions import Restart
from tests.deploy.client.clock import virtual_clock as virtual_clock

REPORTING = {"report": {"id": "", "hostname": "", "at": 0}}
LED = {"leader": {"hostname": "a"}}


def agent_with(responses):
    """A list stands for responses in turn, of which the last is repeated."""
    requests = []

    def get(path, into=object):
        requests.append(path)
        response = responses[path]
        if isinstance(response, list):
            response = response.pop(0) if len(response) > 1 else response[0]
        if isinstance(response, Exception):
            raise response
        return msgspec.convert(response, into)

    return SimpleNamespace(get=get, send_action=lambda _: {}, requests=requests)


def test_a_response_is_reused_until_it_is_old_or_the_cluster_is_changed(virtual_clock):
    connection = Connection(agent_with({"/n": [NoConnection("it restarts"), 1, 2, 3]}))
    assert [connection.get("/n"), connection.get("/n")] == [1, 1]
    virtual_clock.sleep(2)
    assert connection.get("/n") == 2
    connection.submit(Restart(role="shop"))
    assert connection.get("/n") == 3


@pytest.mark.parametrize(
    ("part", "responses"),
    [
        ("nodes", {"/v1/nodes": {"a": REPORTING, "b": REPORTING}}),
        ("problems", {"/v1/problems": {"at": 0, "problems": []}}),
        ("nodes", {"/v1/nodes": {"a": REPORTING, "b": {"state": "dead"}}, "/v1/status": LED}),
        ("roles", {"/v1/roles": {}, "/v1/status": LED}),
    ],
)
def test_a_wait_fetches_each_part_once_and_the_status_only_if_it_must(virtual_clock, part, responses):
    agent = agent_with(responses)
    Connection(agent).wait(lambda snapshot: Done([getattr(snapshot, part) for _ in range(2)]), within_s=0)
    assert agent.requests == list(responses)


def test_the_outcome_from_a_node_without_a_leader_does_not_count(virtual_clock):
    nodes = {"a": {"self": True}, "b": {"state": "dead"}, "c": {"state": "dead"}}
    agent = agent_with({"/v1/status": {"partition": {"majority": False}}, "/v1/nodes?brief=1": nodes})
    lines = []
    with pytest.raises(NoLeader, match="start or reconnect b, c"):
        Connection(agent, lines.append).wait(lambda _: Done(None), within_s=10)
    assert lines == ["waiting for b, c to rejoin the cluster"]


def test_a_node_without_a_schedule_does_not_show_that_a_project_is_gone(virtual_clock):
    agent = agent_with({"/v1/roles": [Refused("no schedule yet", 404, {}), {"shop": {}}], "/v1/status": LED})
    assert Connection(agent).wait(lambda snapshot: Done(list(snapshot.roles)), within_s=0) == ["shop"]


def test_a_long_wait_checks_the_leader_only_now_and_then(virtual_clock):
    agent = agent_with({"/v1/status": LED})
    Connection(agent).wait(lambda snapshot: Done(None) if snapshot.waited_s >= 10 else Waiting("web"), within_s=60)
    assert len(agent.requests) == 6
