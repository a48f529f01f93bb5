"""A node that loses power around a deployment says nothing against the release."""

import re

import pytest

from tests.deploy.client.troubled_cluster import LEADER, WORKER, TroubledCluster
from tests.deploy.client.troubled_nodes import add_volume
from tests.verwalter.scheduler.simulated_cluster import edit_input


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    cluster = TroubledCluster(tmp_path, monkeypatch, capsys)
    cluster.monkeypatch = monkeypatch
    cluster.build()
    return cluster


def report_on_worker(cluster, **fields):
    """Change what the worker reports of the first image's instances, until the returned fields are cleared."""

    def report(document):
        for instance in document["nodes"][WORKER]["report"]["instances"].values():
            if instance["image"] == "image1":
                instance.update(fields)

    edit_input(cluster.play, report)
    return fields


def deploy_next(cluster):
    cluster.build()
    assert cluster.manor("deploy --no-build") == 0, cluster.output


def test_a_first_release_that_loses_its_node_seconds_after_its_start_is_a_rollback_target(cluster):
    assert cluster.manor("deploy --no-build --no-follow") == 0, cluster.output
    while cluster.states("app") + cluster.states("queue") != ["ready"] * 2:
        cluster.advance(0.5)
    cluster.powered_off.add(WORKER)
    still_starting = report_on_worker(cluster, state="starting")
    cluster.advance(120)
    cluster.heal()
    deploy_next(cluster)
    still_starting.clear()

    assert cluster.manor("rollback") == 0, cluster.output
    assert cluster.images() == {"image1"}


@pytest.mark.parametrize("ready_for_s", [0, 1])
def test_a_release_that_failed_is_no_target_and_the_refusal_names_a_command_that_works(cluster, ready_for_s):
    assert cluster.manor("deploy --no-build --no-follow") == 0, cluster.output
    while ready_for_s and "ready" not in cluster.states("app"):
        cluster.advance(0.5)
    cluster.advance(ready_for_s)
    crashing = report_on_worker(cluster, state="waiting", exit_status=1, error="exit status 1")
    cluster.advance(60)
    assert cluster.manor("rollback") == 1
    assert "have no older release" in cluster.output
    deploy_next(cluster)
    crashing.clear()

    assert cluster.manor("rollback") == 1
    (command,) = re.findall("`manor (.*)`", cluster.output)
    assert cluster.manor(command) == 0, cluster.output
    assert cluster.images() == {"image1"}


def test_a_release_of_manor_run_is_not_suggested(cluster):
    cluster.play.runtime["shop"] = {"v0": {"daemons": {"app": {"image": "app"}}, "role": {}, "setup_services": []}}
    cluster.advance(60)
    deploy_next(cluster)

    assert cluster.manor("rollback") == 1
    assert "have no older release" in cluster.output


def test_an_update_that_fails_for_a_dead_node_names_it_and_leaves_its_version_a_target(cluster):
    add_volume(cluster)
    releases = cluster.play.runtime["store"]
    releases["v2"] = releases["v1"] | {"daemons": {"db": {"image": "db.2"}}}
    cluster.play.act(role="store", action="start_update", version="v2")
    cluster.advance(120)
    cluster.after_change = lambda: cluster.powered_off.add(WORKER)

    assert cluster.manor("rollback -p store --yes") == 1

    assert f"volume data is on {WORKER}, which is dead" in cluster.output
    assert f"Start {WORKER} and try again" in cluster.output
    assert "manor logs" not in cluster.output
    routes = cluster.routes(LEADER)
    (problem,) = [problem for problem in routes["/v1/problems"]()["problems"] if problem.kind == "update_rolled_back"]
    assert problem.remedy == f"Deploy it again once {WORKER} is back."
    cluster.heal()
    cluster.advance(120)
    role = cluster.routes(LEADER)["/v1/roles"]()["store"]
    assert (role.version, role.rollback_to) == ("v2", "v1")
