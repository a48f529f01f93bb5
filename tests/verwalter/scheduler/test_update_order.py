"""Update order: old and new instances of a stop-first daemon never share a node, forward or backward."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import (
    after,
    edit_input,
    images,
    release,
    running,
    settle,
    simulate,
    site,
    total,
)


@pytest.mark.parametrize("broken", [False, True])
@pytest.mark.parametrize("instances", ["3", "{per-node: 1}"])
@pytest.mark.parametrize(("strategy", "order", "least"), [("restart", "null", 0), ("rolling", "stop-first", 2)])
def test_old_instances_have_exited_before_new_ones_start(instances, strategy, order, least, broken):
    play = simulate(site(instances, f"update-order: {order}", update=f"{{strategy: {strategy}, up-timeout: 20s}}"))
    last_seen, ready = {}, []

    def stop_slowly(document):
        last_seen.update(dict.fromkeys(running(play), play.now))
        alive = [key for key, at in last_seen.items() if play.now - at < 5000]
        for host, name in alive:
            stopping = {"state": "stopping", "since": 0, "image": ""}
            document["nodes"][host]["report"]["instances"].setdefault(name, stopping)
        assert len({host for host, _ in alive}) == len(alive)
        assert strategy != "restart" or len({name for _, name in alive}) <= 1
        ready.append(play._ready().get("site/web", 0))

    settle(play)
    edit_input(play, stop_slowly)
    release(play, "v2", broken=broken)
    play.act(role="site", action="start_update", version="v2")
    assert settle(play).ready == {"site/web": 3}
    assert images(play) == {"site.1" if broken else "site.v2"}
    assert min(ready) == least


@pytest.mark.parametrize("instances", ["3", "{per-node: 1}"])
def test_blue_green_starts_the_whole_new_set_after_the_migration(instances):
    play = simulate(site(instances, update="{strategy: blue-green, verify: manual, steps: [{run: migrate}]}"))
    settle(play)
    release(play, "v2")
    play.act(role="site", action="start_update", version="v2")
    assert total(play.round(), "-b") == 0
    waiting = after(play, 1)
    assert (total(waiting, "-a"), total(waiting, "-b")) == (3, 3)
