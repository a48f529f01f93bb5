"""When a deployment prints a project's guarantees, with the real scheduler on a simulated node."""

import pytest

from manor.client.connection import Connection
from manor.deployment.execute import upload
from manor.deployment.release import DeployFailed
from manor.deployment.session import CallbackDisplay, Session
from manor.model.views.guarantees import STOP_FIRST, Effect
from manor.model.views.overview import describe_project
from manor.provision.clusters import Cluster, ClusterFile
from tests.compose.unbuilt_release import unbuilt_release
from tests.deployment.built_project import deploy_built
from tests.deployment.planned_cluster import PlannedCluster

HEADING = "shop: guarantees"
UPLOADS = "volumes: ['uploads:/uploads']"


class Shop:
    def __init__(self, directory):
        self.cluster = PlannedCluster(directory / "runtime", is_written=False, is_database=False)
        self._directory = directory

    def deploy(self, image, options="", *, dry_run=False, follow=False):
        text = f"services: {{web: {{image: app, {options}}}}}\nvolumes: {{uploads: }}"
        self.release = unbuilt_release(self._directory, text, image)
        lines = []
        session = Session(
            Connection(self.cluster), CallbackDisplay(lines.append), Cluster("live", self._directory, ClusterFile())
        )
        self.versions = deploy_built(session, self.release, dry_run=dry_run, no_follow=not follow)
        return "\n".join(lines)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    shop = Shop(tmp_path)
    monkeypatch.setattr(upload, "deliver_all", shop.cluster.deliver_all)
    return shop


def test_they_are_printed_at_first_after_a_change_and_in_a_dry_run(shop):
    assert "web: overlap" in shop.deploy("v1")
    assert HEADING not in shop.deploy("v1") + shop.deploy("v2")
    assert f"nothing has changed\n{HEADING}" in shop.deploy("v2", dry_run=True)
    assert "web: pause" in shop.deploy("v3", UPLOADS, dry_run=True)
    assert "web: pause" in shop.deploy("v3", UPLOADS)
    assert HEADING not in shop.deploy("v4", UPLOADS)

    page = describe_project("shop", shop.cluster.view(), (), {}, shop.release.spec)
    effects = [guarantee.effect for guarantee in page.guarantees]
    assert effects == [Effect.PAUSE, Effect.ROLLED_BACK_IF_SAFE, Effect.DOWN]


def test_more_nodes_are_a_change_even_if_everything_stays_on_one(shop):
    assert "the cluster has one node" in shop.deploy("v1", UPLOADS)
    shop.cluster.idle_nodes = ["node2", "node3"]
    assert "volumes keep web on node1" in shop.deploy("v2", UPLOADS)
    assert HEADING not in shop.deploy("v3", UPLOADS)


@pytest.mark.parametrize(("options", "is_advised"), [("", True), (STOP_FIRST.strip("`"), False)])
def test_a_worker_that_fails_beside_its_predecessor_gets_advice(shop, options, is_advised):
    shop.deploy("v1", options)
    shop.cluster.broken_image = "web.v2"
    with pytest.raises(DeployFailed, match="was rolled back") as failure:
        shop.deploy("v2", options, follow=True)
    assert (STOP_FIRST in str(failure.value)) == is_advised

    shop.cluster.broken_image = "web.v3"
    shop.cluster.broken_state = "broken"
    with pytest.raises(DeployFailed, match="web cannot start on node1") as failure:
        shop.deploy("v3", options, follow=True)
    assert STOP_FIRST not in str(failure.value)


def test_a_project_counts_its_own_versions(shop):
    shop.deploy("v1")
    day = shop.release.version.removesuffix(".1")
    shop.cluster.other_roles = {"blog": {"version": f"{day}.7"}}
    shop.deploy("v2")
    assert shop.versions["shop"].rpartition(".")[2] in ("2", "1")  # the latter after midnight
