"""The URLs that `manor deploy` prints."""

from types import SimpleNamespace

import pytest

from manor.deploy.deployment.assemble.route_check import check_release_routes
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.routes import describe_routes, routes_of
from tests.deploy.client.responses import decoding
from tests.deploy.compose.unbuilt_release import release_with


def test_published_ports_are_listed_by_service():
    daemons = {"web": {"publish": ["8000:80", "5353:53/udp"]}, "db": {}}
    release = release_with({"role": {"daemons": daemons}})
    assert describe_routes(routes_of(release)) == ["shop/web is published on port 8000, port 5353/udp"]


def agent_with_ports(count):
    ports = {f"{port}/tcp": 61_001 + port for port in range(count)}
    schedule = {"network": {"services": {"blog/web": {"ports": ports}, "shop/web": {"ports": {"80/tcp": 65_535}}}}}
    return SimpleNamespace(get=decoding(lambda _: ({"data": schedule})))


def check_routes(agent, releases, roles):
    lines = []
    Review(lines.append).report(check_release_routes(agent, releases, roles))
    return lines


def test_the_ports_of_other_projects_count_towards_the_limit_of_the_cluster():
    release = release_with({"role": {"daemons": {"web": {"listen": [80, 81]}}}})
    assert check_routes(agent_with_ports(4532), [release], {}) == []
    with pytest.raises(DeployFailed, match="2 ports, and 1 of the cluster's 4534 are free"):
        check_routes(agent_with_ports(4533), [release], {})


def test_the_ports_of_images_count_towards_the_limit():
    def check(listen):
        exposed = {"exposed_ports": [f"{port}/udp" for port in range(1, 256)]}
        metadata = {"role": {"daemons": {"a": None, "b": {"listen": listen}}}, "daemons": {"a": exposed, "b": exposed}}
        return check_routes(agent_with_ports(0), [release_with(metadata)], {})

    assert check(["80", "80/tcp"]) == []
    with pytest.raises(DeployFailed, match="257 ports"):
        check(["80", "81"])
