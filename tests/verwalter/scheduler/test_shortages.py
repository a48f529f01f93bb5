"""Updates and rollbacks of a daemon that has no room for all its instances."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import (
    CLUSTER,
    after,
    answer_to,
    changes,
    images,
    is_idle_on,
    role,
    running,
    simulate,
    site,
    update_to,
)

ONE_PER_NODE = "placement: {max-per-node: 1}"
STOP_FIRST = "update-order: stop-first"
WEB = "site/web"
N2_DIES = "- {at: 30s, kill: n2}\n"


@pytest.mark.parametrize("strategy", ["rolling", "restart"])
def test_an_update_replaces_the_instances_that_there_are(strategy):
    roles = site(3, ONE_PER_NODE, STOP_FIRST, update=f"{{strategy: {strategy}}}")
    play = simulate(roles, events=N2_DIES + "- {at: 5min, back: n2}\n")
    after(play, 2)
    assert update_to(play, "v2")["ok"]
    rounds = list(play.rounds(1))
    assert is_idle_on(rounds[-1], "v2") and role(rounds[-1])["unplaced"] == {"web": 1}
    assert rounds[-1].ready[WEB] == 2
    assert min(round.ready.get(WEB, 0) for round in rounds) == (1 if strategy == "rolling" else 0)
    assert after(play, 4).ready[WEB] == 3 and images(play) == {"site.v2"}


def test_a_canary_gets_an_instance_of_its_own():
    play = simulate(site(3, ONE_PER_NODE, STOP_FIRST, update="{steps: [{share: 5%, hold: manual}]}"), events=N2_DIES)
    after(play, 2)
    update_to(play, "v2")
    assert after(play, 1).ready[WEB] == 2
    assert sorted(one.image for (host, _), one in running(play).items() if host != "n2") == ["site.1", "site.v2"]


@pytest.mark.parametrize(("options", "is_broken"), [((STOP_FIRST,), True), ((), False)], ids=["broken", "no-overlap"])
def test_a_failed_update_is_rolled_back_and_the_next_may_follow(options, is_broken):
    play = simulate(site(3, ONE_PER_NODE, *options), events=N2_DIES)
    after(play, 2)
    update_to(play, "v2", broken=is_broken)
    last = after(play, 3)
    assert is_idle_on(last, "v1") and last.ready[WEB] == 2
    assert update_to(play, "v3")["ok"]


@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
@pytest.mark.parametrize("share", ["34%", "100%"])
@pytest.mark.parametrize(("nodes", "options"), [(4, ()), (3, (STOP_FIRST,))], ids=["start-first", "stop-first"])
def test_a_rollback_ends_although_a_node_died_during_the_update(nodes, options, share, victim):
    roles = site(3, ONE_PER_NODE, *options, update=f"{{steps: [{{share: {share}, hold: manual}}]}}")
    play = simulate(roles, CLUSTER.replace("count: 3", f"count: {nodes}"), f"- {{at: 2min, kill: {victim}}}\n")
    after(play, 1)
    update_to(play, "v2")
    after(play, 2)
    play.act(role="site", action="revert")  # unless the loss of the canary has caused that
    rounds = list(play.rounds(3))
    assert is_idle_on(rounds[-1], "v1") and rounds[-1].ready[WEB] == nodes - 1
    assert images(play) == {"site.1"}
    assert all(round.ready.get(WEB) for round in rounds)


@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
@pytest.mark.parametrize("seconds", [1, 4, 8])
def test_an_update_goes_on_when_a_node_dies(victim, seconds):
    play = simulate(site(3, ONE_PER_NODE, STOP_FIRST), events=f"- {{at: {60 + seconds}s, kill: {victim}}}\n")
    after(play, 1)
    update_to(play, "v2")
    last = after(play, 1)
    assert is_idle_on(last, "v2") and last.ready[WEB] == 2


def with_side_on_dead_n2(*options):
    side = f"      side: {{{', '.join(['placement: {require: [host=n2]}', *options])}}}\n"
    cluster = CLUSTER.replace("{web:", "{side: {image: site.1, config: /c}, web:")
    play = simulate(site(2).replace("      web:", side + "      web:"), cluster, N2_DIES)
    after(play, 2)
    return play


def test_a_daemon_that_only_a_dead_node_may_run_holds_up_no_other():
    play = with_side_on_dead_n2()
    update_to(play, "v2")
    last = after(play, 1)
    assert is_idle_on(last, "v2") and role(last)["unplaced"] == {"side": 1}


def test_a_daemon_whose_volume_is_on_a_dead_node_fails_the_update_but_not_its_rollback():
    play = with_side_on_dead_n2("volumes: [data]")
    update_to(play, "v2")
    assert is_idle_on(after(play, 3), "v1") and images(play) == {"site.1"}


def test_a_rollback_ends_although_the_room_shrank_further():
    roles = site(6, ONE_PER_NODE, STOP_FIRST, update="{steps: [{share: 100%, hold: manual}]}")
    play = simulate(roles, events="- {at: 2min, kill: n2}\n")
    after(play, 1)
    update_to(play, "v2")
    after(play, 2)
    assert answer_to(play, role="site", action="revert")["ok"]
    assert is_idle_on(after(play, 3), "v1") and images(play) == {"site.1"}


def test_a_node_that_returns_during_a_migration_is_updated_in_its_turn(monkeypatch):
    monkeypatch.setattr("manor.verwalter.scheduler.simulation.JOB_MS", 60_000)
    roles = site(3, ONE_PER_NODE, STOP_FIRST, update="{steps: [{run: migrate}]}")
    play = simulate(roles, events="- {at: 90s, kill: n2}\n- {at: 200s, back: n2}\n")
    after(play, 3)
    update_to(play, "v2")
    assert after(play, 0.9).ready[WEB] == 3
    rounds = list(play.rounds(1))
    assert is_idle_on(rounds[-1], "v2") and min(round.ready.get(WEB, 0) for round in rounds) == 2


def test_a_daemon_on_each_node_is_updated_on_those_that_have_room():
    nodes = "{big: {count: 2, capacity: {memory: 1Gi}}, a-small-one: {capacity: {memory: 10Mi}}}"
    play = simulate(site("{per-node: 1}", "resources: {memory: 100Mi}"), CLUSTER.replace("{n: {count: 3}}", nodes))
    assert role(after(play, 1))["unplaced"] == {"web": 1}
    update_to(play, "v2")
    assert is_idle_on(after(play, 1), "v2") and images(play) == {"site.v2"}


def test_a_release_that_needs_more_room_than_there_is_still_fails():
    cluster = CLUSTER.replace("count: 3", "count: 3, capacity: {memory: 1Gi}")
    play = simulate(site(4, "resources: {memory: 100Mi}", STOP_FIRST), cluster)
    after(play, 1)
    play._run = simulate(site(4, "resources: {memory: 700Mi}", STOP_FIRST))._run
    rounds = list(play.rounds(6))
    assert any("rolling back" in line for line in changes(rounds))
    assert is_idle_on(rounds[-1], "v1") and rounds[-1].ready[WEB] == 4
