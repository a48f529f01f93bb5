"""The ports that `ports` in `roles.yaml` gives to single instances."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import (
    CLUSTER,
    after,
    answer_to,
    changes,
    edit_input,
    role,
    simulate,
    site,
    total,
)

OWN = "{own: 10000-10009}"


def on_n2(count, ports):
    return site(count, "placement: {require: [host=n2]}", f"ports: {ports}")


def declare(play, roles):
    play._run = simulate(roles)._run


def entries_on(round, host):
    return round.outcome.data["nodes"][host]["roles"]["site"]["daemons"]


def ports_on(round, host):
    return {name: entry["variables"]["own"] for name, entry in entries_on(round, host).items()}


def instances_on(round, host):
    """Return the assigned ports of each instance."""
    return [
        {name: int(value) for name, value in entry["variables"].items() if name != "port"}
        for entry in entries_on(round, host).values()
        for _ in range(entry["instances"])
    ]


def store_as_last_release(play):
    for slot in play.schedule["state"]["site"]["slots"].values():
        del slot["daemons"]["web"]["ports"]


@pytest.mark.parametrize("strategy", ["rolling", "restart"])
def test_instances_on_a_node_that_was_only_silent_keep_their_ports(strategy):
    options = "placement: {require: [host=n2]}", "ports: {own: 10000-10009}"
    play, seen = simulate(site(2, *options, update=f"{{strategy: {strategy}}}")), {}
    edit_input(play, lambda document: document["nodes"]["n2"].update(seen))
    first = ports_on(after(play, 1), "n2")
    assert first == {"web-a-0": "10000", "web-a-1": "10001"}
    report = play._input()["nodes"]["n2"]["report"]
    for node in ({"state": "dead"}, {"state": "suspect"}):
        seen = node
        assert total(after(play, 0.1)) == 0
    seen = {"report": report}
    assert ports_on(play.round(), "n2") == first


def test_no_other_daemon_takes_the_port_of_an_instance_on_a_returning_node():
    text = site(1, "placement: {require: [host=n2]}", "ports: {own: 10000-10009}")
    early = "      early: {instances: 0, placement: {require: [host=n2]}, ports: {own: 10000-10009}}\n"
    cluster = CLUSTER.replace("{web:", "{early: {image: site.1, config: /c}, web:")
    play, seen = simulate(text.replace("      web:", early + "      web:"), cluster), {}
    edit_input(play, lambda document: document["nodes"]["n2"].update(seen))
    assert ports_on(after(play, 1), "n2") == {"web-a-0": "10000"}
    seen = {"state": "dead"}
    after(play, 0.1)
    assert answer_to(play, role="site", action="scale", daemon="early", count=1)["ok"]
    seen = {}
    assert ports_on(after(play, 0.1), "n2") == {"web-a-0": "10000", "early-a-0": "10001"}


@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        ("{}", [{}, {}, {}]),
        ("{own: 20000-20009}", [{"own": 20000}, {"own": 20001}, {"own": 20002}]),
        ("{admin: 20000-20009}", [{"admin": 20000}, {"admin": 20001}, {"admin": 20002}]),
    ],
    ids=["removed", "another-range", "another-variable"],
)
@pytest.mark.parametrize("is_from_last_release", [False, True])
def test_changed_ports_reach_the_instances_in_an_update(ports, expected, is_from_last_release):
    play = simulate(on_n2(2, OWN))
    after(play, 1)
    if is_from_last_release:
        store_as_last_release(play)
    declare(play, on_n2(3, ports))
    rounds = list(play.rounds(2))
    assert instances_on(rounds[0], "n2")[:2] == [{"own": 10000}, {"own": 10001}], "these serve until new ones do"
    assert instances_on(rounds[-1], "n2") == expected
    assert "update" not in role(rounds[-1])


def test_added_ports_reach_the_instances_in_an_update():
    play = simulate(on_n2(2, "{}"))
    after(play, 1)
    declare(play, on_n2(2, OWN))
    assert entries_on(play.round(), "n2")["web-a"]["instances"] == 2
    assert ports_on(after(play, 2), "n2") == {"web-b-0": "10000", "web-b-1": "10001"}


def test_after_a_rollback_of_the_change_new_instances_get_the_old_range():
    play = simulate(on_n2(1, OWN))
    after(play, 1)
    declare(play, on_n2(1, "{own: 20000-20000}"))
    play.round()
    assert answer_to(play, role="site", action="rollback")["ok"]
    assert answer_to(play, role="site", action="scale", daemon="web", count=2)["ok"]
    assert ports_on(after(play, 2), "n2") == {"web-a-0": "10000", "web-a-1": "10001"}


def test_a_state_of_the_last_release_restarts_nothing():
    play = simulate(on_n2(2, OWN))
    before = after(play, 1).outcome.data["nodes"]
    store_as_last_release(play)
    rounds = list(play.rounds(1))
    assert changes(rounds) == []
    assert all(round.outcome.data["nodes"] == before for round in rounds)


@pytest.mark.parametrize(
    ("count", "ports", "expected"),
    [
        ("{per-node: 3}", "{own: 10000-10001}", [{"own": 10000}, {"own": 10001}]),
        (3, "{admin: 10000-10002, own: 10000-10002}", [{"admin": 10000, "own": 10001}]),
    ],
    ids=["per-node", "overlapping-ranges"],
)
def test_instances_without_a_free_port_stay_unplaced_and_the_others_run(count, ports, expected):
    last = after(simulate(on_n2(count, ports)), 1)
    assert instances_on(last, "n2") == expected
    assert role(last)["unplaced"] == {"web": 3 - len(expected)}


@pytest.mark.parametrize("count", [3, "{per-node: 3}"])
def test_a_full_range_is_widened_together_with_the_count(count):
    play = simulate(on_n2(1, "{own: 10000}"))
    after(play, 1)
    declare(play, on_n2(count, OWN))
    assert instances_on(after(play, 2), "n2") == [{"own": 10001}, {"own": 10002}, {"own": 10003}]
