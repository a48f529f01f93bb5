"""When a deployment prints a project's guarantees, with the real scheduler on a simulated node."""

import pytest

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute import upload
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import CallbackDisplay, Session
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.model.views.guarantees import STOP_FIRST, Effect
from manor.model.views.overview import describe_project
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.deploy.deployment.built_project import deploy_built
from tests.deploy.deployment.planned_cluster import PlannedCluster
from tests.verwalter.scheduler.simulated_cluster import edit_input

HEADING = "shop: guarantees"
UPLOADS = "volumes: ['uploads:/uploads']"


class Shop:
    def __init__(self, directory):
        self.cluster = PlannedCluster(directory / "runtime", is_written=False, is_database=False)
        self._directory = directory

    def deploy(self, image, options="", top_level="", *, dry_run=False, follow=False):
        text = f"services: {{web: {{image: app, expose: [80], {options}}}}}\nvolumes: {{uploads: }}\n{top_level}"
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


@pytest.mark.parametrize(
    ("options", "top_level", "update", "bad_release", "data"),
    [
        ("", "", "a new web starts before the old one stops.", "is rolled back automatically.", "has no volumes"),
        (
            UPLOADS,
            "",
            "a change to web pauses it.",
            "is not rolled back automatically; manor alerts you.",
            "`uploads` is stored on one server, with no",
        ),
        (UPLOADS, "x-manor: {update: {watch: auto}}", "pauses", "only if manor sees the schema unchanged.", "uploads"),
        ("environment: {DB_HOST: db.test}", "", "starts before", "is not rolled back", "has no volumes"),
        (f"scale: 2, {STOP_FIRST.strip('`')}", "x-manor: {update: {watch: alert}}", "in turn", "not rolled back", "no"),
    ],
)
def test_a_first_deployment_ends_with_three_sentences(shop, options, top_level, update, bad_release, data):
    output = shop.deploy("v1", options, top_level)
    assert HEADING not in output
    summary = dict(line.split(": ", 1) for line in output.splitlines()[-3:])
    assert update in summary["Updates"] and bad_release in summary["Bad releases"] and data in summary["Data"]
    assert "Updates: " not in shop.deploy("v2", options, top_level)


def test_the_summary_waits_for_the_first_deployment_that_succeeds(shop):
    shop.cluster.broken_image = "web.v1"
    with pytest.raises(DeployFailed) as failure:
        shop.deploy("v1", follow=True)
    assert "roll" not in str(failure.value)
    assert "Updates: " in shop.deploy("v2")


def test_a_later_deployment_lists_only_what_it_changes(shop):
    shop.deploy("v1")
    output = shop.deploy("v2", top_level="x-manor: {update: {watch: alert}}")
    assert f"{HEADING} have changed\n  bad release   web: not rolled back\n" in output
    assert "overlap" not in output and "node failure" not in output


def test_the_summary_tells_a_worker_by_what_the_nodes_have_seen(shop):
    def report_no_port(document):
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                instance["overlay_address"] = "10.1.0.1"

    edit_input(shop.cluster._play, report_no_port)
    assert "Updates: a change to web pauses it." in shop.deploy("v1")
    assert HEADING not in shop.deploy("v2") + shop.deploy("v3")


def test_a_guarantee_that_relies_on_alerts_says_if_nobody_gets_them(shop):
    assert "nobody receives alerts" not in shop.deploy("v1", dry_run=True)
    assert "nobody receives alerts" in shop.deploy("v1", UPLOADS, dry_run=True)
    shop.cluster.receivers = [{"id": "chat"}]
    assert "nobody receives alerts" not in shop.deploy("v1", UPLOADS, dry_run=True)


def test_they_are_listed_after_a_change_and_in_a_dry_run(shop):
    assert "web: overlap" in shop.deploy("v1", dry_run=True)
    assert HEADING not in shop.deploy("v1") + shop.deploy("v1") + shop.deploy("v2")
    assert f"nothing has changed\n{HEADING}" in shop.deploy("v2", dry_run=True)
    assert "web: pause" in shop.deploy("v3", UPLOADS, dry_run=True)
    assert "web: pause" in shop.deploy("v3", UPLOADS)
    assert HEADING not in shop.deploy("v4", UPLOADS)

    page = describe_project("shop", shop.cluster.view(), (), {}, shop.release.spec)
    effects = [guarantee.effect for guarantee in page.guarantees]
    assert effects == [Effect.PAUSE, Effect.REPORTED, Effect.DOWN]
    assert "manor backup enable" in page.backup_advice
    assert (len(page.written_volumes["web"]), page.stopped) == (1, [])


def test_more_nodes_are_a_change_even_if_everything_stays_on_one(shop):
    shop.deploy("v1", UPLOADS)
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
