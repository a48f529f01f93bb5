"""Which architecture a project is built for."""

from types import SimpleNamespace

import pytest

from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.deployment.assemble.architectures import choose_architecture, project_architecture, record_if_rebuilt
from manor.deploy.deployment.assemble.node_build import NodeBuild, choose_node
from manor.deploy.deployment.release import DeployFailed
from manor.image_delivery.build_protocol import VERSION, BuildHost
from manor.model.release import ReleaseSpec
from manor.model.responses import NodeInfo, NodeReport, RoleInfo
from tests.deploy.client.responses import decode, decoding_method, release_base

MIXED = {"a": "amd64", "b": "arm64", "c": "arm64"}
ON_AMD64 = {"daemons": {"web": {"architecture": "amd64"}}}


@pytest.mark.parametrize(
    ("nodes", "running", "used", "expected"),
    [
        ({"a": "amd64"}, {"daemons": {"web": {}}}, ["a"], None),
        (MIXED, {}, [], "arm64"),
        (MIXED, {"daemons": {"web": {}}}, ["a"], "amd64"),
        (MIXED, ON_AMD64, [], "amd64"),
        ({"a": "amd64"}, ON_AMD64, [], "amd64"),
        ({"b": "arm64"}, ON_AMD64, [], "arm64"),
        ({"a": "amd64"}, {}, [], "amd64"),
        ({}, {}, [], None),
    ],
)
def test_a_project_stays_where_it_runs_or_takes_the_majority(nodes, running, used, expected):
    assert choose_architecture(nodes, ReleaseSpec.read(running), used) == expected


def constraint(text):
    return f"deploy: {{placement: {{constraints: ['{text}']}}}}"


def choose(directory, web, volumes=None, running=None):
    (directory / "compose.yaml").write_text(
        f"services:\n  db: {{image: db, volumes: ['data:/data']}}\n  web: {{image: web, {web}}}\nvolumes: {{data: }}"
    )
    facts = {name: {"cpu_architecture": MIXED[name], "labels": {"gpu": name == "a"}} for name in MIXED}
    nodes = {name: NodeInfo(report=NodeReport(id=name, hostname=name, at=0, machine=facts[name])) for name in MIXED}
    project = load_project(directory, {}, Selection(name="shop"), Diagnostics())
    return project_architecture(project, nodes, RoleInfo(volumes=volumes or {}), ReleaseSpec.read(running or {}))


@pytest.mark.parametrize(
    ("web", "volumes", "running", "expected"),
    [
        (constraint("node.hostname == a"), {}, {}, "amd64"),
        (constraint("node.labels.gpu == true"), {}, {}, "amd64"),
        (constraint("node.hostname != a"), {}, ON_AMD64, "arm64"),
        (constraint("node.hostname != b"), {}, ON_AMD64, "amd64"),
        (constraint("node.hostname == absent"), {}, {}, "arm64"),
        ("platform: linux/amd64", {}, {}, "amd64"),
        ("platform: linux/x86_64", {}, {}, "amd64"),
        ("platform: linux/amd64/v2", {}, {}, "amd64"),
        ("platform: linux/arm64", {"data": "a"}, {}, "amd64"),
        ("platform: linux/arm64", {"data": "dead"}, {"daemons": {"db": {"architecture": "amd64"}}}, "amd64"),
    ],
)
def test_volumes_constraints_and_platform_outweigh_the_majority(tmp_path, web, volumes, running, expected):
    assert choose(tmp_path, web, volumes, running) == expected


def test_services_that_are_tied_to_two_architectures_are_refused(tmp_path):
    cause = r"compose.yaml:3:\d+: `web` needs arm64 .* but `db` needs amd64 \(its volume `data` is on a\)"
    with pytest.raises(DeployFailed, match=cause):
        choose(tmp_path, constraint("node.hostname == b"), {"data": "a"})


@pytest.mark.parametrize(("image", "expected"), [("web.1", None), ("web.2", "amd64")])
def test_an_older_project_gets_its_record_with_the_next_change(image, expected):
    release, running = (ReleaseSpec.read({"daemons": {"web": {"image": name}}}) for name in (image, "web.1"))
    assert record_if_rebuilt(release, running, {"a": "amd64"}).daemons["web"].architecture == expected


class Agent:
    """An amd64 node's API, which records where builds are opened."""

    def __init__(self, **hosts):
        self.hosts, self.opened = hosts, []

    @decoding_method
    def get(self, path):
        if path.startswith("/v1/nodes"):
            return {name: {"state": "dead" if name == "dead" else "alive"} for name in self.hosts}
        return self.hosts[path.partition("node=")[2]] if "node=" in path else release_base({})

    def send(self, method, path, body, into):
        self.opened.append(path)
        return decode({"id": "1"}, into)


def host(machine, last_used=0.0, *, version=VERSION, enabled=True):
    return BuildHost(version, enabled, machine, has_tools=False, last_used=last_used)


@pytest.mark.parametrize(("restricted_to", "node"), [(None, "amd"), ("amd64", "amd"), ("arm64", "cached")])
def test_a_build_goes_to_the_newest_cache_of_the_architecture_of_the_release(restricted_to, node):
    agent = Agent(
        amd=host("x86_64", 5), arm=host("aarch64"), cached=host("aarch64", 1), dead=host("aarch64", 9),
        disabled=host("aarch64", 9, enabled=False), newer=host("aarch64", 9, version=VERSION + 1),
    )  # fmt: skip
    NodeBuild(agent, SimpleNamespace(name="shop", restricted_to=restricted_to), None)
    assert agent.opened == [f"/v1/builds/shop?node={node}"]


@pytest.mark.parametrize(
    ("other", "remedy"),
    [(host("aarch64", enabled=False), "--node-builds"), (host("aarch64", version=VERSION + 1), "another version")],
)
def test_no_node_of_another_architecture_steps_in(other, remedy):
    with pytest.raises(DeployFailed, match=f"no arm64 node builds images; .*{remedy}"):
        choose_node(Agent(amd=host("x86_64"), other=other), "shop", "arm64")
