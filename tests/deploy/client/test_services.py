"""What the table of troubles does not show about the commands that change services."""

import math
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client.conditions.services import project_stopped, restarted
from manor.deploy.client.conditions.target_ports import TargetsOpen
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Failed, Unknown
from manor.deploy.deployment.execute.scaling import send_counts
from manor.deploy.deployment.execute.verifier import verify_services
from manor.deploy.provision.clusters import Cluster
from manor.model.ingress.routes import declared_routes
from manor.model.responses import NodeInfo, Phase
from tests.cli.test_commands import nodes, schedule
from tests.deploy.client.test_troubles import cluster as cluster
from tests.deploy.client.troubled_cluster import WORKER


def agent():
    return Cluster.open("default").any_agent()


def test_counts_are_set_together_or_not_at_all(cluster):
    with pytest.raises(ManorError, match="`task` is a job without a schedule"):
        send_counts(Connection(agent()), "shop", {"app": 3, "task": 2})
    assert cluster.view().services("shop")["app"].manual_count is None
    assert cluster.manor("scale app=3 queue=0") == 0
    assert [change["counts"] for change in cluster.changes] == [{"app": 3, "queue": 0}]


@pytest.mark.parametrize("counts", [[], {}, "app", {"app": -1}])
def test_malformed_counts_are_refused(cluster, counts):
    assert agent().send_action({"role": "shop", "action": "scale", "counts": counts})["ok"] is False


@pytest.mark.parametrize("words", ["scale app=2", "start app"])
def test_a_service_that_is_ready_and_then_crashes_fails_the_command_and_its_repetition(cluster, words):
    cluster.manor("stop app")
    cluster.crashes_after_s = 2
    for _ in range(2):
        assert cluster.manor(words) == 1
        assert "crash loop: exit status 3" in cluster.output


def start_again(cluster):
    """As a restore does."""
    cluster.manor("stop app")
    send_counts(Connection(agent()), "shop", {"app": None})


def test_a_restore_fails_if_its_service_is_ready_and_then_crashes(cluster):
    cluster.start_s, cluster.crashes_after_s = 0, 2
    start_again(cluster)
    with pytest.raises(ManorError, match="the data is in place, but shop/app is not ready: crash loop"):
        verify_services(agent(), ["shop/app"], print)


def test_a_restore_waits_as_long_as_the_start_period_and_no_longer(cluster):
    cluster.start_s = 900
    start_again(cluster)
    verify_services(agent(), ["shop/app"], print)
    assert cluster.states("app") == ["ready"]
    cluster.start_s = math.inf
    start_again(cluster)
    with pytest.raises(ManorError, match=r"gave up after 1\d{3} s waiting for app to become ready on n3"):
        verify_services(agent(), ["shop/app"], print)


def test_a_service_that_has_long_been_up_is_not_observed_again(cluster):
    assert cluster.manor("scale app=1") == 0
    assert cluster.took_s == 0


def test_kill_sends_no_signal_to_a_node_that_would_restart_the_service(cluster):
    cluster.stop_verwalter(WORKER)
    assert cluster.manor("kill app") == 1
    assert cluster.signals == []
    assert cluster.output.endswith(
        "manor on n3 does not respond, so app may still run there; "
        "run `systemctl start verwalter` on n3, or see `manor doctor`"
    )


def test_a_one_way_partition_names_the_node_whose_response_is_missing(cluster):
    lines = []
    began_at = cluster.time
    connection = Connection(agent(), lambda line: lines.append((cluster.time - began_at, line)))
    cluster.deaf.add(WORKER)
    with pytest.raises(ManorError, match=f"{WORKER} does not respond"):
        connection.wait(TargetsOpen(declared_routes("shop/app", {"domains": ["shop.test:80"]}), [WORKER]), within_s=0)
    assert lines == [(4, f"waiting for {WORKER} to respond")]


def test_a_restart_on_a_dead_node_says_where_the_remedy_is(cluster):
    cluster.powered_off.add(WORKER)
    cluster.advance(600)
    assert cluster.manor("restart app") == 1
    assert cluster.output.endswith("`manor status` says what it needs") and not cluster.changes


def test_a_restart_that_never_ends_has_a_deadline(cluster):
    cluster.after_change = lambda: setattr(cluster, "_next_round_at", math.inf)
    assert cluster.manor("restart app") == 1
    assert "the restart of shop/app continues\nmanor restart: gave up after 1" in cluster.output


def test_a_restart_is_not_over_because_its_project_is_missing_or_removed():
    def outcome(roles):
        return restarted(
            "shop", "web", ClusterSnapshot.of({"/v1/roles": roles, "/v1/status": {"leader": {"hostname": "a"}}})
        )

    with pytest.raises(Unknown, match="no longer lists `shop`"):
        outcome({})
    assert outcome({"shop": {}}) == Failed("`shop` was removed meanwhile; see `manor ps`")
    assert outcome({"shop": {"restart_error": "it crashed"}}) == Failed(
        "the restart was rolled back: it crashed; see `manor logs shop/web`"
    )


@pytest.mark.parametrize("node", [NodeInfo(state="unmanaged"), NodeInfo(state="dead")])
def test_a_restart_names_the_node_of_a_service_that_cannot_be_placed(cluster, node):
    view = cluster.view()
    unplaced = replace(view.services("shop")["app"], state="unplaced", instances=[], error=f"{WORKER} has its volume")
    role = SimpleNamespace(
        update=SimpleNamespace(phase=Phase.PROGRESSING, paused=False, overdue=None, waits_for="app to start")
    )
    seen = SimpleNamespace(
        schedule=view.schedule,
        nodes=view.nodes | {WORKER: node},
        projects=view.projects,
        services=lambda _: {"app": unplaced},
        reported_instances=lambda *_: {},
    )
    snapshot = SimpleNamespace(roles={"shop": role}, view=seen, require_leader=lambda: None)
    cluster.monkeypatch.setattr("manor.deploy.client.conditions.services.settles_within_s", lambda _: 1)
    if node.state == "dead":
        assert f"{WORKER} has its volume" in restarted("shop", "app", snapshot).what
    else:
        with pytest.raises(Unknown, match=f"manor on {WORKER} does not respond"):
            restarted("shop", "app", snapshot)


def test_a_removed_project_does_not_wait_for_another_in_its_sandbox():
    shared = schedule()
    shared["roles"]["removed"]["sandbox"] = "shop"

    def outcome(*running):
        responses = {"/v1/schedule": {"data": shared}, "/v1/nodes": {"a": nodes(*running)["a"]}}
        return project_stopped("removed", ClusterSnapshot.of(responses))

    assert outcome("shop/web-a.0") == Done(None)
    assert str(outcome("shop/web-a.0", "shop/old-a.0")) == "removed to stop on a"
