"""Without a leader, `manor status` asks each running node whether it holds services back."""

from types import SimpleNamespace

from manor.cli.nodes import status
from manor.deploy.provision.clusters import Host
from manor.http.client import NoConnection
from manor.model.responses import Problem, Problems, Status
from tests.deploy.client.responses import decoding

NODES = {
    "a": {"self": True},
    "b": {"state": "unmanaged"},
    "c": {"state": "unmanaged"},
    "d": {"state": "dead"},
}


def problems(*kinds, node):
    found = [Problem(kind=kind, severity="critical", since=0, message=f"{kind} {node}", remedy="") for kind in kinds]
    return Problems(at=0, problems=found)


def test_the_override_is_named_for_another_node_than_the_one_that_responds(monkeypatch):
    responses = {
        "a": {"/v1/status": Status(), "/v1/roles": {}, "/v1/nodes": NODES},
        "b": {"/v1/problems": problems("no_leader", "awaiting_schedule", node="b")},
    }
    responses["a"]["/v1/problems"] = problems("no_leader", node="a")

    def agent(host, **_):
        @decoding
        def get(path):
            assert host.name != "d", "a dead node would delay the command"
            if host.name not in responses:
                raise NoConnection("refused")
            return responses[host.name][path]

        return SimpleNamespace(get=get)

    monkeypatch.setattr(status, "fetch_load", lambda _: {})
    hosts = [Host(login=name, name=name, address="") for name in NODES]
    cluster = SimpleNamespace(name="default", file=SimpleNamespace(hosts=hosts), agent=agent)
    assert status.fetch_overview(cluster, agent(hosts[0]))["wrong"] == ["no_leader a", "awaiting_schedule b"]
