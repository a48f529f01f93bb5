"""Forgetting, admitting and recovering nodes, with real daemons."""

import json

import pytest

from tests.verwalter.cluster import Cluster, running_cluster
from tests.waiting import wait_until

QUICK = "node-suspect: 2s\nnode-dead: 3s\nelection: {hosts-fresh: 30s, alone-after: 500ms}\n"


def daemons_on(cluster: Cluster, name: str):
    path = cluster.directory / name / "rendered.txt"
    return json.loads(path.read_text()) if path.exists() else None


def act(cluster: Cluster, via: str, action: str, node: str) -> bool:
    """Send an action to the leader that `via` knows, and tell whether it was applied."""
    leader = (cluster.status(via).get("leader") or {}).get("hostname")
    if leader not in cluster.address:  # one that has just removed itself is known only by its id
        return False
    status, response = cluster.ask(leader, "action", {"role": "_cluster", "action": action, "node": node})
    return status == 200 and response["ok"]


def members(cluster: Cluster, name: str):
    status = cluster.status(name)
    return status.get("leader") and status["partition"]["total"]


@pytest.mark.slow
def test_a_survivor_recovers_and_the_lost_majority_returns_to_serve_nothing_until_admitted(tmp_path):
    with running_cluster(tmp_path, "a", "b", "c", settings=QUICK) as cluster:
        wait_until(lambda: all(daemons_on(cluster, name) for name in "abc"), "an instance on each node")
        assert cluster.ask("a", "recover", {"nodes": ["b"]})[0] == 409
        assert cluster.ask("a", "recover", {"nodes": "b"})[0] == 400

        cluster.kill("b")
        cluster.kill("c")
        cluster.states("a", {"b": "dead", "c": "dead"})
        wait_until(lambda: cluster.status("a")["leader"] is None, "the loss of the leader")
        wait_until(lambda: cluster.ask("a", "recover", {"nodes": ["b", "c"]})[0] == 200, "the recovery")
        wait_until(
            lambda: sum(one["instances"] for one in daemons_on(cluster, "a").values()) == 3, "all instances on a"
        )

        # Together they have a majority of the cluster that they remember.
        cluster.start("b", "c")
        cluster.states("a", {})
        wait_until(lambda: daemons_on(cluster, "b") == daemons_on(cluster, "c") == {}, "b and c to stop serving")
        assert cluster.wait_leader() == "a" and members(cluster, "a") == 1
        problems = {one["kind"]: one["nodes"] for one in cluster.ask("a", "problems")[1]["problems"]}
        assert problems["node_forgotten"] == ["b", "c"]

        wait_until(lambda: act(cluster, "a", "admit_node", "b"), "the admission")
        wait_until(lambda: members(cluster, "a") == members(cluster, "b") == 2, "two members")
        assert cluster.status("a")["forgotten_nodes"] == ["c"]


@pytest.mark.slow
def test_one_of_two_nodes_removes_itself_while_it_leads(tmp_path):
    with running_cluster(tmp_path, "a", "b", settings=QUICK) as cluster:
        wait_until(lambda: daemons_on(cluster, "a") and daemons_on(cluster, "b"), "instances on both nodes")
        leaving = cluster.wait_leader()
        (staying,) = {"a", "b"} - {leaving}
        assert not act(cluster, staying, "remove_node", leaving), "it is not drained"
        wait_until(lambda: act(cluster, staying, "drain_node", leaving), "the drain")
        wait_until(
            lambda: act(cluster, staying, "remove_node", leaving) or members(cluster, staying) == 1, "the removal"
        )
        wait_until(
            lambda: cluster.leaders() == [staying] and members(cluster, staying) == 1, "the other node to lead alone"
        )
