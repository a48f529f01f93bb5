"""A command does not take a node's silence for a stopped instance."""

import pytest
from msgspec.structs import replace

from manor.cli.runner import Context
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment import change
from manor.deploy.deployment.execute import verifier
from manor.model.responses import NodeInfo
from tests.deploy.deployment.test_plan import COMMANDS, kind, project  # noqa: F401

WARNING = "shop: node1 has not confirmed the change, and may still run old instances"
STOPPING = ["stop shop/app", "scale shop/app=0", "down --yes"]
READS = 20  # more than a command needs if it does not wait


@pytest.fixture
def shop(project):  # noqa: F811
    return project


def after_the_action(cluster, describe_node):
    """Pass node1 through a function for each read that follows an action."""
    real_view = cluster.view

    def view():
        found = real_view()
        if not cluster.changes:
            return found
        return ClusterView(found.schedule, {"node1": describe_node(found.nodes["node1"])})

    cluster.view = view


@pytest.mark.parametrize("words", STOPPING)
@pytest.mark.parametrize("state", ["alive", "suspect", "unmanaged"])
def test_a_stop_waits_for_the_report_that_a_new_leader_lacks(shop, words, state):
    running = shop.cluster.view().nodes["node1"]
    pending = [NodeInfo(state=state)] * READS + [running] * READS
    after_the_action(shop.cluster, lambda stopped: pending.pop(0) if pending else stopped)
    assert WARNING not in shop.manor(words)
    assert not pending


@pytest.mark.parametrize("words", STOPPING)
def test_a_stop_names_a_dead_node(shop, words, monkeypatch):
    monkeypatch.setattr(Context, "is_running", lambda *_: False)
    running = shop.cluster.view().nodes["node1"]
    after_the_action(shop.cluster, lambda _: replace(running, state="dead"))
    assert WARNING in shop.manor(words)


@pytest.mark.parametrize("words", STOPPING)
@pytest.mark.parametrize("last_report", ["with the service", "without it", None])
def test_a_stop_fails_if_the_dead_node_is_only_cut_off(shop, words, last_report, monkeypatch):
    monkeypatch.setattr(Context, "is_running", lambda _, node: node == "node1")
    report = shop.cluster.view().nodes["node1"].report
    reports = {"with the service": report, "without it": replace(report, instances={})}
    after_the_action(shop.cluster, lambda _: NodeInfo(state="dead", report=reports.get(last_report)))
    may_run = last_report != "without it"
    output = shop.manor(words, status=int(may_run))
    assert ("may still run: node1 is cut off from the cluster" in output) == may_run
    assert ("shop/app: stopped" in output or "shop is removed;" in output) != may_run


@pytest.mark.parametrize("ran_it", [True, False])
def test_ps_does_not_call_a_service_stopped_that_a_dead_node_ran(shop, ran_it):
    report = shop.cluster.view().nodes["node1"].report
    shop.manor("stop shop/app")
    stopped = shop.cluster.view()
    node = NodeInfo(state="dead", report=report if ran_it else stopped.nodes["node1"].report)
    shop.cluster.view = lambda: ClusterView(stopped.schedule, {"node1": node})
    (row,) = [line for line in shop.manor("ps").splitlines() if line.startswith("app ")]
    assert row.split()[1] == ("unknown" if ran_it else "stopped")
    assert ("it may still run on node1" in row) == ran_it


@pytest.mark.parametrize("words", STOPPING)
def test_a_stop_fails_if_a_node_never_reports(shop, words):
    after_the_action(shop.cluster, lambda _: NodeInfo(state="unmanaged"))
    assert "manor on node1 does not respond, so " in shop.manor(words, 1)


@pytest.mark.parametrize("command", COMMANDS)
def test_every_change_names_a_node_that_is_silent_at_its_end(shop, command, monkeypatch):
    words = shop.prepare(command)

    def verify_and_lose_the_node(*arguments, **options):
        verifier.verify_goals(*arguments, **options)
        after_the_action(shop.cluster, lambda node: replace(node, state="suspect"))

    monkeypatch.setattr(change, "verify_goals", verify_and_lose_the_node)
    assert WARNING in shop.manor(words)


@pytest.mark.parametrize("words", STOPPING)
def test_a_node_that_never_ran_the_project_is_not_named(shop, words):
    shop.cluster.idle_nodes = ["node2"]
    assert "not confirmed" not in shop.manor(words)


@pytest.mark.parametrize("state", ["alive", "dead"])
def test_a_drain_names_its_node_only_if_that_is_silent(shop, state):
    shop.manor("stop shop/app")
    after_the_action(shop.cluster, lambda node: replace(node, state=state))
    output = shop.manor("node drain node1")
    assert ("warning: node1 has not confirmed the change" in output) == (state == "dead")
