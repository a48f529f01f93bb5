"""A route that leads to a port on which the service does not listen."""

import os
import socket
from types import SimpleNamespace

import msgspec
import pytest

from manor.deploy.client.conditions import service_routing
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Waiting
from manor.deploy.deployment.execute import served_routes
from manor.deploy.deployment.execute.verifier import verify_services
from manor.deploy.deployment.release import DeployFailed
from manor.host.lithos_files.state import InstanceStatus
from manor.model.ingress.routes import declared_routes
from manor.model.ingress.status import routes_digest
from manor.verwalter.api.listeners import _find_open_ports
from tests.deploy.client.clock import virtual_clock

__all__ = ["virtual_clock"]
pytestmark = pytest.mark.usefixtures("virtual_clock")


def deploy(daemon, *polls, command=served_routes.describe_served):
    """Each of `polls` is one response about the instance's ports. All must be requested, and no more."""
    routes = declared_routes("shop/web", daemon)
    network = {"checked_ports": [port for route in routes for port in route.ports]}
    report = {"id": "a", "hostname": "a", "at": 0, "network": network}
    schedule = {
        "network": {"ingress": msgspec.to_builtins(routes)},
        "nodes": {"a": {"roles": {"shop": {"daemons": {"web-a": {"daemon": "web", "instances": 1}}}}}},
    }
    responses = {
        "/v1/schedule": {"data": schedule},
        "/v1/certificates": [],
        "/v1/nodes": {},
        "/v1/status": {"leader": {"hostname": "a"}},
        "/v1/nodes?brief=1": {"a": {"report": report | {"ingress": {"routes": routes_digest(routes)}}}},
    }
    left = list(polls)

    def get(path, kind=object):
        if path == "/v1/listeners/shop?node=a":
            return msgspec.convert({"shop/web-a.0": {"ready_for_ms": 60_000} | left.pop(0)}, kind)
        return msgspec.convert(responses[path], kind)

    lines = list(command(Connection(SimpleNamespace(get=get)), routes))
    assert not left
    return lines


@pytest.mark.parametrize(
    ("daemon", "ports", "error"),
    [
        (
            {"publish": ["8080:9999"]},
            {"ports": [80, 81]},
            "port 8080 leads to port 9999, .* listens on port 80, 81, not on",
        ),
        ({"publish": ["8080:80"]}, {"loopback_ports": [80]}, "only at localhost"),
        ({"publish": ["8080:80"], "domains": ["a.test:81"]}, {"ports": [80]}, "domain a.test leads to port 81"),
    ],
)
def test_a_wrong_port_fails(daemon, ports, error):
    with pytest.raises(DeployFailed, match=error):
        deploy(daemon, ports)


@pytest.mark.parametrize(
    ("daemon", "served"),
    [
        ({"publish": ["81:80", "82:9999"]}, "shop/web is published on port 81"),
        ({"publish": ["53:53/udp", "82:9999"]}, "shop/web is published on port 53/udp"),
        ({"domains": ["a.test:80"], "routes": [{"domain": "a.test", "path": "/ws", "port": 9999}]}, "https://a.test"),
    ],
)
def test_a_closed_port_beside_a_working_one_warns(daemon, served):
    warning, *lines = deploy(daemon, {"ports": [80]})
    assert (
        warning.startswith("warning: ")
        and "leads to port 9999, but the service listens on port 80, not on 9999;" in warning
    )
    assert lines == [served]


def test_a_service_that_listens_nowhere_may_still_be_starting():
    (warning,) = deploy({"publish": ["81:80"]}, {"loopback_ports": [53]})
    assert "listens on no TCP port yet" in warning


def test_a_port_may_open_after_the_health_check_has_passed():
    early = {"ports": [25672], "ready_for_ms": 59_000}
    assert deploy({"publish": ["81:5672"]}, early, {"ports": [5672]}) == ["shop/web is published on port 81"]


def test_a_volume_command_waits_for_the_port_and_only_warns_of_a_wrong_one(monkeypatch):
    def after_save(connection, _routes):
        lines = []
        verify_services(connection.agent, ["shop/web"], lines.append, must_serve=False)
        return lines

    monkeypatch.setattr("manor.deploy.deployment.services.ClusterView.projects", {})  # so it counts as ready
    assert deploy({"publish": ["81:80"]}, {"ready_for_ms": 59_000}, {"ports": [80]}, command=after_save) == []
    (warning,) = deploy({"publish": ["81:80"]}, {"ports": [8000]}, command=after_save)
    assert "listens on port 8000, not on 80;" in warning


def test_every_node_must_have_applied_the_map_in_which_the_service_is_ready():
    def schedule(generation, ready):
        services = {"shop/web": {"backends": {"a": {"entries": ["web-a"], "ready": ready}}}}
        return {"data": {"network": {"generation": generation, "services": services}}}

    def nodes(generation):
        report = {"id": "b", "hostname": "b", "at": 0, "network": {}, "routes_generation": generation}
        return {"b": {"report": report}, "old": {"report": report | {"network": None, "routes_generation": 0}}}

    applied = service_routing.RoutingApplied(["shop/web"])
    looks = [(schedule(5, ready=0), 5), (schedule(6, ready=1), 5), (schedule(7, ready=1), 6)]
    outcomes = [
        applied(ClusterSnapshot.of({"/v1/schedule": seen, "/v1/nodes?brief=1": nodes(own)})) for seen, own in looks
    ]
    assert outcomes == [Waiting("the routes to shop/web"), Waiting("the new routes", ["b"]), Done([])]


def test_a_node_lists_the_sockets_of_ready_instances_with_their_own_network():
    def instance(name, state="ready", address="10.0.0.2"):
        return InstanceStatus(
            name=name, image="", config="", state=state, since=0, pid=os.getpid(), overlay_address=address
        )

    instances = [instance("a/web.0"), instance("a/new.0", "starting"), instance("a/host.0", address=None)]
    with socket.create_server(("", 0)) as public, socket.create_server(("127.0.0.1", 0)) as private:
        found = _find_open_ports(SimpleNamespace(instances=[*instances, instance("ab/web.0")]), "a")
        assert list(found) == ["a/web.0"]
        assert public.getsockname()[1] in found["a/web.0"].ports
        assert private.getsockname()[1] in set(found["a/web.0"].loopback_ports) - set(found["a/web.0"].ports)
