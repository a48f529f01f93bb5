"""Updates while a node is in maintenance, and so keeps its instances as they are."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import (
    after,
    answer_to,
    images,
    is_idle_on,
    role,
    running,
    simulate,
    site,
    update_to,
)

pytestmark = pytest.mark.parametrize("order", ["start-first", "stop-first"])


def with_n2_in_maintenance(count, *options):
    play = simulate(site(count, *options))
    after(play, 1)
    assert answer_to(play, role="_cluster", action="maintenance_node", node="n2")["ok"]
    return play


def images_on_n2(play):
    return [one.image for (host, _), one in running(play).items() if host == "n2"]


@pytest.mark.parametrize(("count", "options"), [(3, ()), (1, ("placement: {require: [host=n2]}",))])
def test_an_update_waits_for_the_node_and_then_goes_on(order, count, options):
    play = with_n2_in_maintenance(count, f"update-order: {order}", *options)
    update_to(play, "v2")
    waits_for = role(after(play, 10))["update"]["waits_for"]
    assert waits_for == "n2, where web runs, to leave maintenance (`manor node activate n2`)"
    assert images_on_n2(play) == ["site.1"]
    assert answer_to(play, role="_cluster", action="active_node", node="n2")["ok"]
    assert is_idle_on(after(play, 1), "v2")
    assert images(play) == {"site.v2"} and len(running(play)) == count


def test_a_broken_release_is_rolled_back_without_the_node(order):
    play = with_n2_in_maintenance(3, f"update-order: {order}")
    update_to(play, "v2", broken=True)
    assert is_idle_on(after(play, 3), "v1")
    assert images(play) == {"site.1"} and len(running(play)) == 3


def test_a_daemon_on_each_node_is_replaced_there_afterwards(order):
    play = with_n2_in_maintenance("{per-node: 1}", f"update-order: {order}")
    update_to(play, "v2")
    last = after(play, 2)
    assert is_idle_on(last, "v2") and "error" not in role(last)["info"]
    assert images_on_n2(play) == ["site.1"]
    answer_to(play, role="_cluster", action="active_node", node="n2")
    after(play, 1)
    assert images(play) == {"site.v2"} and len(running(play)) == 3
