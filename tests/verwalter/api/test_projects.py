"""`/v1/projects` shows a Compose project as the commands do, and its problems name `manor` commands."""

import json
from functools import partial

import msgspec
import pytest

from manor import cli
from manor.deploy.client.problems import fetch_problems
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.http.client import Client
from manor.model.release import ImageSource, ReleaseSpec
from manor.model.responses import CertificateInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.compose import image_sources, is_compose_project
from manor.model.views.overview import Project, list_projects
from tests.deploy.compose.test_compiler import Compiled
from tests.verwalter.cluster import ALONE, SITE, running_cluster
from tests.waiting import wait_until

COMPOSE = """
services:
  web: {build: {context: ., dockerfile_inline: FROM scratch}, deploy: {replicas: 2}}
  cache: {image: "redis:7.4.2"}
  gpu: {image: trainer, deploy: {placement: {constraints: [node.labels.gpu == yes]}}}
"""


def compiled_release(directory):
    """The release of COMPOSE, with images named as vagga names them."""
    compiled = Compiled(directory, COMPOSE)
    release = compiled.native.spec.document
    for name, daemon in release["daemons"].items():
        daemon["image"] = f"{compiled.native.images[name]}.0123abcd"
    return release


def schedule_of(**roles):
    state = {name: {"slots": {"a": {"version": "v1", "daemons": daemons}}} for name, daemons in roles.items()}
    return {"roles": {name: {"version": "v1"} for name in roles}, "state": state}


def test_only_what_the_compiler_wrote_is_a_project(tmp_path):
    native = {"service": {"image": "app.1", "config": "/config/service.yaml"}}
    schedule = schedule_of(shop=compiled_release(tmp_path)["daemons"], site=native, custom="anything")
    assert [name for name in (*schedule["roles"], "absent") if is_compose_project(Schedule(schedule), name)] == ["shop"]
    schedule["roles"]["shop"]["version"] = None
    assert list_projects(Schedule(schedule), []) == {}, "it was removed"


def test_a_release_records_the_images_of_the_file(tmp_path):
    sources = image_sources(ReleaseSpec.read(compiled_release(tmp_path)))
    assert (sources["web"], sources["cache"]) == (ImageSource(build="."), ImageSource(image="redis:7.4.2"))
    assert image_sources(ReleaseSpec.read({"daemons": {"web": {"image": "shop-web.1"}}})) == {}, "an older client's"
    assert image_sources(ReleaseSpec.read({"daemons": {"web": {"source": 7}}, "commands": []})) == {}


def test_a_domain_is_https_unless_it_gets_no_certificate(tmp_path):
    schedule = schedule_of(shop=compiled_release(tmp_path)["daemons"])
    routes = [{"domain": "shop.test"}, {"domain": "shop.lan"}, {"domain": "*.shop.test"}, {"port": 53, "udp": True}]
    routes.append({"service": "native/web", "port": 81})
    schedule["network"] = {"ingress": [{"service": "shop/web", "target": 8000} | route for route in routes]}
    certificates = [CertificateInfo(domain="shop.test", source="acme"), CertificateInfo(domain="shop.lan")]
    assert [
        (one.url, one.port, one.udp) for one in list_projects(Schedule(schedule), certificates)["shop"].endpoints
    ] == [
        ("https://shop.test", None, False),
        ("http://shop.lan", None, False),
        (None, None, False),
        (None, 53, True),
    ]


@pytest.mark.parametrize(("backward", "process"), [(False, "web-b"), (True, "web-a")])
def test_an_update_replaces_only_the_services_that_changed(backward, process):
    daemons = {name: {"image": f"shop-{name}.1", "config": "/config/service.yaml"} for name in ("db", "web")}
    slots = {
        "a": {"version": "v1", "daemons": daemons},
        "b": {"version": "v2", "daemons": daemons, "suffixes": {"db": "a"}},
    }
    update = {"id": "1", "source": "a", "target": "b", "started_ts": 0, "backward": backward}
    state = {"version": "v1", "version_ts": 0, "slots": slots, "update": update}
    schedule = {"roles": {"shop": {"version": "v1"}}, "state": {"shop": state}}
    assert list_projects(Schedule(schedule), [])["shop"].replacing == {"web": process}


@pytest.mark.system
def test_the_api_agrees_with_the_commands(tmp_path, monkeypatch, capsys):
    def manor(command):
        capsys.readouterr()
        assert cli.main([command, "-p", "shop", "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    release = compiled_release(tmp_path) | {"origin": {"deployer": "ann", "deployed_at": 5, "subject": "<b>"}}
    shop = "  shop: {template: site/v1, sandbox: null, daemons: {web: {}, cache: {}, gpu: {placement: {require: [x]}}}}"
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        agent = Client(f"{cluster.address['alpha']}:{cluster.port}")
        monkeypatch.setattr(Cluster, "any_agent", lambda _: agent)
        monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: Cluster("live", tmp_path, ClusterFile()))
        cluster.write("alpha", "runtime/shop/v1.yaml", json.dumps(release))
        cluster.write("alpha", "scheduler/v1/roles.yaml", f"{SITE}{shop}\n")
        summary = {"endpoints": [], "replacing": {}, "stopped": []}
        wait_until(lambda: cluster.ask("alpha", "projects")[1] == {"shop": summary})
        stop = {"role": "shop", "action": "scale", "daemon": "cache", "count": 0}
        wait_until(lambda: cluster.ask("alpha", "action", stop)[0] == 200)

        fetch = partial(agent.get, "/v1/projects/shop", Project)
        states = {"cache": "stopped", "gpu": "unplaced", "web": "running"}
        wait_until(lambda: {service.service: service.state for service in fetch().services} == states)
        sent = cluster.ask("alpha", "projects/shop")[1]
        assert json.loads(msgspec.json.encode(fetch())) == sent
        assert (sent["services"], sent["releases"]) == (manor("ps"), manor("releases"))
        assert sent["releases"][0]["origin"]["subject"] == "<b>"
        assert sent["images"]["cache"] == {"image": "redis:7.4.2"}
        assert cluster.ask("alpha", "projects/site")[0] == 404

        (problem,) = (one for one in fetch_problems(agent).problems if one.kind == "unplaceable")
        assert problem.command == "manor ps -p shop" and "service's `deploy.placement`" in problem.remedy
