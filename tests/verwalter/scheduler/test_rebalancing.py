"""Replicas that a drain or a failure has crowded are spread again."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import (
    CLUSTER,
    after,
    answer_to,
    changes,
    counts,
    edit_input,
    release,
    running,
    settle,
    simulate,
    site,
    total,
)


def set_mode(play, mode, *nodes):
    for node in nodes:
        assert answer_to(play, role="_cluster", action=f"{mode}_node", node=node)["ok"]


def crowded(roles, cluster=CLUSTER, events=""):
    """Everything runs on n1, and the other nodes have just been activated."""
    play = simulate(roles, cluster, events)
    others = sorted(play.machines.keys() - {"n1"})
    for node in others:
        play.act(role="_cluster", action="drain_node", node=node)
    settle(play)
    set_mode(play, "active", *others)
    return play


def spread(round):
    return {host: sum(entries.values()) for host, entries in counts(round).items() if entries}


def until_moving(play, wanted):
    return next(round for round in play.rounds(5) if total(round) > wanted)


@pytest.mark.parametrize("options", [(), ("ports: {own: 10000-10009}",)])
def test_one_at_a_time_and_new_before_old(options):
    play = crowded(site(6, *options))
    assert all(spread(round) == {"n1": 6} for round in list(play.rounds(1.5))[:-1])
    for round in play.rounds(5):
        assert 6 <= total(round) <= 7
        assert round.ready["site/web"] >= 6
    assert spread(round) == {"n1": 2, "n2": 2, "n3": 2}
    assert "rebalancing" not in round.outcome.data["state"]["_cluster"]
    assert changes(play.rounds(10)) == []


@pytest.mark.parametrize(
    "option",
    [
        "volumes: [data], update-order: start-first",
        "update-order: stop-first",
        "placement: {require: [host=n1]}",
        "placement: {spread: []}",
    ],
)
def test_what_must_not_move_stays(option):
    play = crowded(site(2, option))
    assert all(spread(round) == {"n1": 2} for round in play.rounds(10))


def test_a_release_opts_out():
    play = crowded(site(2), CLUSTER.replace("config: /c", "config: /c, rebalance: false"))
    assert all(spread(round) == {"n1": 2} for round in play.rounds(10))


def test_an_instance_that_may_write_to_the_host_stays():
    def edit(document):
        report = document["nodes"]["n1"]["report"]
        for instance in report["instances"].values():
            instance["writes_to_host"] = True

    play = crowded(site(2))
    edit_input(play, edit)
    assert all(spread(round) == {"n1": 2} for round in play.rounds(10))


@pytest.mark.parametrize(("is_unwritten", "wanted"), [(False, {"n1": 2}), (True, {"n1": 1, "n2": 1})])
def test_an_instance_with_files_outside_volumes_moves_only_in_a_drain(is_unwritten, wanted):
    def edit(document):
        for host, node in document["nodes"].items():
            layer = {"bytes": 1 << 20, "disk": "/", "is_unwritten": is_unwritten and host == "n1"}
            node["report"]["layers"] = dict.fromkeys(node["report"]["instances"], layer)

    play = crowded(site(2), CLUSTER.replace("count: 3", "count: 2"))
    edit_input(play, edit)
    assert spread(after(play, 10)) == wanted
    set_mode(play, "drain", "n1")
    assert spread(after(play, 5)) == {"n2": 2}


def test_zones_count_before_hosts():
    roles = site(4, "placement: {spread: [zone, host]}") + "nodes: {'*': {labels: {zone: b}}, n1: {labels: {zone: a}}}"
    play = crowded(roles, CLUSTER.replace("count: 3", "count: 4"))
    found = spread(after(play, 10))
    assert found.pop("n1") == 2
    assert list(found.values()) == [1, 1]


def test_a_node_that_keeps_failing_gets_nothing():
    events = "".join(f"- {{at: {at}s, kill: n3}}\n- {{at: {at + 30}s, back: n3}}\n" for at in range(60, 600, 90))
    play = crowded(site(3), events=events)
    rounds = list(play.rounds(9))
    assert all("n3" not in spread(round) for round in rounds)
    assert spread(rounds[-1]) == {"n1": 2, "n2": 1}
    assert spread(after(play, 5)) == {"n1": 1, "n2": 1, "n3": 1}


def test_an_instance_that_does_not_start_leaves_the_old_one_and_is_not_retried_soon():
    play = crowded(site(2), CLUSTER.replace("count: 3", "count: 2"))
    old = running(play)

    def fail_on_n2(document):
        for instance in document["nodes"]["n2"]["report"]["instances"].values():
            instance["state"] = "starting"

    edit_input(play, fail_on_n2)
    assert changes(play.rounds(30)) == [
        "site: web: rebalancing from n1 to n2",
        "site: web: not ready on n2 in time, so the instance stays on n1",
    ]
    assert running(play) == old


def test_a_drain_of_the_target_ends_the_move():
    play = crowded(site(2), CLUSTER.replace("count: 3", "count: 2"))
    old = running(play)
    until_moving(play, 2)
    set_mode(play, "drain", "n2")
    after(play, 1)
    assert running(play) == old


def test_an_update_during_a_move_keeps_the_capacity():
    play = crowded(site(2))
    until_moving(play, 2)
    release(play, "v2")
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    for round in play.rounds(5):
        assert round.ready["site/web"] >= 2
    assert total(round, "b") == total(round) == 2
