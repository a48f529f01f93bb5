"""Options of a role in `roles.yaml`, each beside its default."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import CLUSTER, after, counts, release, settle, simulate, site, total


@pytest.mark.parametrize(("option", "instances"), [("", 1), ("in-minority: full", 5), ("in-minority: stop", 0)])
def test_what_the_leader_of_a_minority_runs(option, instances):
    cluster = CLUSTER.replace("count: 3", "count: 5")
    play = simulate(site(5, role=option), cluster, events="- {at: 10s, cut: [n2, n3, n4, n5]}\n- {at: 4m, heal: true}")
    assert sum(counts(after(play, 3))["n1"].values()) == instances
    assert total(after(play, 3)) == 5


@pytest.mark.parametrize(("option", "kept"), [("", "v5 v4 v3"), ("keep-versions: 4", "v5 v4 v3 v2")])
def test_the_images_of_the_last_versions_are_kept(option, kept):
    play = simulate(site(1, role=option))
    settle(play)
    for version in ("v2", "v3", "v4", "v5"):
        release(play, version)
        play.act(role="site", action="start_update", version=version)
        schedule = settle(play).outcome.data
    releases = [play.runtime["site"][version] for version in kept.split()]
    images = {entry["image"] for one in releases for entry in (*one["daemons"].values(), *one["commands"].values())}
    assert set(schedule["images"]["site"]) == images


@pytest.mark.parametrize(("update", "fewest", "most"), [("{}", 4, 5), ("{max-surge: 0, max-unavailable: 1}", 3, 4)])
def test_an_update_can_trade_its_surge_for_unavailable_instances(update, fewest, most):
    play = simulate(site(4, update=update))
    settle(play)
    release(play, "v2")
    play.act(role="site", action="start_update", version="v2")
    rounds = list(play.rounds(3))
    assert min(round.ready["site/web"] for round in rounds) == fewest
    assert max(map(total, rounds)) == most
    assert total(rounds[-1], "-b") == 4


@pytest.mark.parametrize(("option", "runs"), [("", 1), ("start-deadline: 1m", 0)])
def test_a_run_that_is_five_minutes_late(option, runs):
    play = simulate(site(1).replace("migrate: {}", f"migrate: {{schedule: '@hourly', {option}}}"))
    settle(play)
    play.now += 3_600_000 - play.now % 3_600_000 + 300_000  # no round ran meanwhile
    after(play, 1)
    assert sum(len(machine.jobs) for machine in play.machines.values()) == runs
