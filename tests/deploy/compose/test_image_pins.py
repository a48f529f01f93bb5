"""Several checkouts deploy a tag that moves, with the real vagga, skopeo and buildah."""

import json
import os
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from manor.config.errors import ConfigError
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.assemble.build_images import build_containers
from manor.deploy.deployment.assemble.compilation import (
    load_compose,
)
from manor.deploy.deployment.assemble.compose_project import ComposeProject, prepare_build
from manor.deploy.deployment.assemble.moved_tags import check_moved_tags
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import Session
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.image_delivery.progress import QuietDisplay
from manor.image_delivery.source import shared_layers
from manor.model.responses import RoleInfo
from manor.vagga.image_store.location import find_store
from tests.deploy.deployment.test_safeguard import Cluster
from tests.vagga.conftest import project  # noqa: F401 (fixtures)
from tests.vagga.moving_registry import moving_registry
from tests.vagga.oci_images import busybox_layer, write_layout

pytestmark = pytest.mark.system


class Team:
    """Checkouts with caches of their own, and the release that their cluster has."""

    def __init__(self, directory, registry):
        self.directory = directory
        self.registry = registry
        self.services = {"db": {"image": registry.image}}
        self.release = {}
        self.cluster = Cluster(directory, volumes=())
        self.cluster.responses["/v1/default-sandbox"] = DefaultSandbox(roles_from_releases=True, public_key="age1")

    def deploy(self, checkout, *, pull=False, no_build=False, is_removed=False, keep_tags=False):
        """Return /version of the release's image."""
        (root := self.directory / checkout).mkdir(exist_ok=True)
        os.chdir(root)
        (root / "compose.yaml").write_text(json.dumps({"services": self.services}))
        base = {"fingerprint_key": "00", "machine": os.uname().machine}
        self.cluster.responses["/v1/delivery/base/shop"] = base | {"release": {}}
        self.cluster.responses["/v1/delivery/base/shop/v1"] = base | {"release": self.release}
        options = DeployOptions(
            project_name="shop",
            remove_orphans=True,
            builder="buildah",
            pull=pull,
            no_build=no_build,
            keep_tags=keep_tags,
        )
        source = load_compose(options)
        review = Review(self.cluster.say)
        compiled = prepare_build(self.cluster, source, RoleInfo(versions=["v1"]), None if is_removed else "v1", review)
        session = Session(Connection(self.cluster), QuietDisplay(Mock()))
        (release,) = ComposeProject(source).build(session, compiled, review, ExitStack())
        self.built = release
        self.release = release.metadata
        (layer,) = (
            find_store(root) / ".roots" / name / "root"
            for name in shared_layers(find_store(root) / f"shop-{[*self.services][-1]}")
        )
        return (layer / "version").read_text()


@pytest.fixture
def team(project, monkeypatch):  # noqa: F811
    monkeypatch.chdir(project.root)
    monkeypatch.setenv("HOME", str(project.home))
    monkeypatch.delenv("VAGGA_SETTINGS", raising=False)
    with moving_registry(project.home) as registry:
        yield Team(project.root, registry)


@pytest.mark.slow
def test_the_clusters_image_stays_until_someone_pulls(team):
    team.registry.push("17")
    assert team.deploy("laptop") == "17"
    digest = team.registry.push("18")
    team.registry.requested.clear()
    assert team.deploy("laptop") == "17"
    assert team.registry.requested == team.cluster.said == []

    assert team.deploy("colleague", pull=True) == "18"
    pulled = team.release
    assert [image["digest"] for image in pulled["daemons"]["db"]["image_digests"]] == [digest]
    team.registry.push("19")
    with pytest.raises(DeployFailed, match="leave out --no-build"):
        team.deploy("laptop", no_build=True)
    assert team.deploy("laptop") == "18"
    assert team.release == pulled
    assert team.cluster.said == [f"shop: using the cluster's {team.registry.image}; --pull fetches newer images"]
    assert team.deploy("laptop", no_build=True) == "18"

    team.services = {"renamed": team.services["db"]}
    assert team.deploy("fresh", is_removed=True) == "18"
    team.registry.blob(digest).unlink()
    with pytest.raises(DeployFailed, match=f"{digest}, which the cluster runs.*--pull"):
        team.deploy("too-late")
    assert team.deploy("laptop", pull=True) == "19"


@pytest.mark.slow
@pytest.mark.parametrize("is_base", [False, True])
def test_an_unchanged_deployment_tells_of_a_tag_that_has_moved(team, is_base):
    image = team.registry.image
    if is_base:
        team.services = {"db": {"build": {"context": ".", "dockerfile_inline": f"FROM {image}\nENV A=b"}}}
    team.registry.push("17")
    team.deploy("laptop")
    assert list(check_moved_tags([team.built])) == []
    team.registry.push("18")
    (finding,) = check_moved_tags([team.built])
    assert finding.message == f"the registry has another {image} than the one that runs"
    team.registry.shutdown()
    team.registry.server_close()
    (finding,) = check_moved_tags([team.built])
    assert finding.message.startswith(f"cannot tell whether there is a newer {image}: {team.registry.address}: ")


@pytest.mark.slow
def test_a_base_image_stays_although_another_command_has_refreshed_the_cache(team, project):  # noqa: F811
    team.services = {"db": {"build": {"context": ".", "dockerfile_inline": f"FROM {team.registry.image}\nENV A=b"}}}
    team.registry.push("17")
    assert team.deploy("laptop") == "17"
    team.registry.push("18")
    generated = find_store(project.root / "laptop") / ".compose/shop/vagga.yaml"
    refresh = ["--file", str(generated), "_build", "--layered", "--refresh"]
    build_containers(project.root / "laptop", ["shop-db"], QuietDisplay(Mock()), refresh)
    assert team.deploy("laptop") == "17"


@pytest.mark.slow
def test_a_pull_policy_follows_the_tag_and_never_goes_back(team):
    image = team.registry.image
    team.services = {"db": {"image": image, "pull_policy": "daily", "build": {"dockerfile_inline": "FROM scratch"}}}
    manifest = json.loads(team.registry.blob(team.registry.push("17")).read_text())
    team.registry.failures[manifest["layers"][0]["digest"]] = True
    assert team.deploy("laptop") == "17"
    assert not team.registry.failures
    team.registry.push("18")
    assert team.deploy("laptop") == "17"
    assert team.deploy("colleague") == "18"
    assert team.cluster.said == [f"shop: pulling a newer {image}, as the file asks"]
    assert team.deploy("laptop") == "18"

    team.services["db"]["pull_policy"] = "always"
    digest = team.registry.push("19")
    assert team.deploy("laptop") == "19"
    release = team.release
    team.registry.requested.clear()
    assert team.deploy("laptop") == "19"
    assert (team.release, team.registry.requested) == (release, ["latest"])
    team.registry.blob(digest).unlink()
    with pytest.raises(ConfigError, match=r"cannot look for a newer .*`--pull missing` keeps"):
        team.deploy("laptop")
    assert team.deploy("laptop", keep_tags=True) == "19"


@pytest.mark.slow
def test_a_service_is_built_from_others_whose_base_follows_its_tag(team):
    copy = 'FROM scratch\nCOPY --from=other / /\nCMD ["/app"]'
    team.services = {
        "first": {"image": "127.0.0.1:1/first", "build": {"dockerfile_inline": f"FROM {team.registry.image}\nENV A=b"}},
        "second": {"build": {"dockerfile_inline": "FROM 127.0.0.1:1/first:latest\nENV B=c"}},
        "db": {"build": {"dockerfile_inline": copy, "additional_contexts": {"other": "service:second"}, "pull": True}},
    }
    for version in ("17", "18"):
        team.registry.push(version)
        assert team.deploy("laptop") == version


@pytest.mark.slow
def test_no_cache_runs_the_instructions_at_each_deployment(team):
    write_layout(team.directory / "laptop/base", [busybox_layer()], Env=["PATH=/bin"], Cmd=["sh"])
    text = "FROM oci:base\nRUN cat /proc/sys/kernel/random/uuid > /version"
    versions = []
    for no_cache in (False, True, True, False):
        team.services = {"db": {"build": {"dockerfile_inline": text, "no_cache": no_cache}}}
        versions.append(team.deploy("laptop"))
    assert len(set(versions[:3])) == 3
    assert versions[3] == versions[2]
