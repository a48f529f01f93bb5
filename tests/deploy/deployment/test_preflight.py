"""What `manor deploy` refuses before it builds anything."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.projects import deploy
from manor.deploy.deployment.assemble import compose_project, native_project
from manor.deploy.deployment.release import DeployFailed
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.http.client import NotAuthorised
from manor.model.responses import NodeInfo, NodeOffer, Partition, Status
from tests.deploy.deployment.test_safeguard import Cluster

BUILDS = "the build has started"
SANDBOX = "image-dir: /images/@{role}\nown-ids: true\nnetwork: host\n"


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    """`shop` has left its volume on node1."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    cluster = Cluster(tmp_path)
    cluster.role.update(version=None, versions=[], declared_by="release")
    cluster.responses |= {
        "/v1/default-sandbox": DefaultSandbox(roles_from_releases=True, public_key="age1"),
        "/v1/delivery/base/shop": {"release": {}, "fingerprint_key": "00", "machine": "x86_64"},
        "/v1/placement": {
            "node1": NodeOffer(reported=True, labels={}, capacity={"memory": 2**30, "cpu": 1}),
            "node2": NodeOffer(reported=True, labels={"disk": "ssd"}, capacity={"memory": 2**31, "cpu": 1}),
        },
    }

    def build(*_):
        raise DeployFailed(BUILDS)

    def error_of(service, *words):
        text = f"name: shop\nservices:\n  web: {{build: ., {service}}}\nvolumes: {{data: }}"
        (tmp_path / "compose.yaml").write_text(text)
        assert deploy.main(list(words)) != 0
        return capsys.readouterr().err

    cluster.error_of = error_of
    monkeypatch.setattr(deploy, "choose_cluster", lambda _: SimpleNamespace(any_agent=lambda: cluster))
    monkeypatch.setattr(compose_project, "needs_node", lambda *_: False)
    monkeypatch.setattr(compose_project, "build_role_images", build)
    monkeypatch.setattr(native_project, "build_role_images", build)
    return cluster


def on_disk(kind):
    return f"deploy: {{placement: {{constraints: [node.labels.disk == {kind}]}}}}"


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        (on_disk("ssd"), BUILDS),
        (on_disk("tape"), "web: no node has `disk=tape`"),
        (on_disk("tape") + ", scale: 0", BUILDS),
        (on_disk("ssd") + ", volumes: ['data:/data']", "no node with its volume (node1) has `disk=ssd`"),
        ("mem_reservation: 3g", "each reserves 3072 MiB of memory and the largest eligible node has 2048 MiB"),
        ("mem_reservation: 1g, scale: 3", BUILDS),
        ("mem_reservation: 1g, scale: 4", "3 of 4 instances fit"),
        ("deploy: {replicas: 20, resources: {reservations: {cpus: '0.1'}}}", BUILDS),
        ("deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}", "only 2 of 3 instances fit"),
    ],
)
def test_placement(cluster, service, expected):
    error = cluster.error_of(service)
    assert expected in error
    assert ("compose.yaml:3:" in error) == (expected != BUILDS)


def test_what_fits_only_with_a_dead_node_is_refused_unless_it_lacks_room_already(cluster):
    offers = cluster.responses["/v1/placement"]
    offers["node2"] = msgspec.structs.replace(offers["node2"], is_dead=True)
    service = "deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"
    error = cluster.error_of(service)
    assert "only 1 of 2 instances fit" in error and "or start node2" in error
    cluster.role["unplaced"] = {"web": 1}
    assert BUILDS in cluster.error_of(service)


def test_a_placement_that_may_yet_work_is_built(cluster):
    assert BUILDS in cluster.error_of(on_disk("tape"), "--no-follow")
    cluster.role["unplaced"] = {"web": 1}
    assert BUILDS in cluster.error_of(on_disk("tape"))
    cluster.role["unplaced"] = {}
    offers = cluster.responses["/v1/placement"]
    offers["node2"] = msgspec.structs.replace(offers["node2"], reported=False)
    assert BUILDS in cluster.error_of(on_disk("tape"))


def test_a_bad_version_name_and_what_the_sandbox_forbids(cluster):
    assert "no/name" in cluster.error_of("", "--version", "no/name")
    cluster.responses["/v1/default-sandbox"] = DefaultSandbox(
        roles_from_releases=True, public_key="age1", config=SANDBOX
    )
    assert BUILDS in cluster.error_of("")
    assert "set `net.core.somaxconn` on the node" in cluster.error_of("sysctls: {net.core.somaxconn: 1024}")


def test_a_native_role(cluster, tmp_path):
    (tmp_path / "manor.yaml").write_text("roles: {shop: {image: app, release: release.yaml}}")
    route = {"domain": "taken.test", "service": "blog/web", "target": 80}
    cluster.responses["/v1/schedule"] = {"data": {"network": {"ingress": [route]}}}
    for daemon, expected in {
        "instances: 2": BUILDS,
        "instnces: 2": "release.yaml:1:",
        "placement: {require: [gpu]}": "no node has `gpu`",
        "listen: [80], domains: ['taken.test:80']": "blog/web",
    }.items():
        (tmp_path / "release.yaml").write_text(f"role: {{daemons: {{web: {{{daemon}}}}}}}")
        assert expected in cluster.error_of("")

    def as_viewer(path, _into=None):
        if path.startswith("/v1/delivery/"):
            raise NotAuthorised("this needs a deployer")
        return cluster.responses.get(path, {})

    cluster.get = as_viewer
    assert "this needs a deployer" in cluster.error_of("")


@pytest.mark.parametrize("manifest", ["{}", "roles: {shop: {image: app}}"])
def test_a_cluster_without_a_majority_names_its_missing_nodes(cluster, monkeypatch, tmp_path, manifest):
    monkeypatch.setattr("manor.deploy.client.conditions.nodes.REJOINS_WITHIN_S", 0)
    (tmp_path / "manor.yaml").write_text(manifest)
    cluster.responses["/v1/nodes?brief=1"] = {"node1": NodeInfo(is_self=True), "node2": NodeInfo(state="dead")}
    cluster.responses["/v1/status"] = Status(partition=Partition(total=2, majority=False))
    assert "reconnect node2, or if gone for good, run `manor node forget node2`" in cluster.error_of("")
    cluster.responses["/v1/status"] = Status(partition=Partition(total=2, majority=False, minority_allowed=True))
    assert BUILDS in cluster.error_of("")
