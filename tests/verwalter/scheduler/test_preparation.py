"""A stop-first service keeps running until its node has prepared the new image."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import after, edit_input, images, release, role, settle, simulate, site


def updating(prepared, order="stop-first"):
    play = simulate(site(1, f"update-order: {order}", "networks: [default]", role="version: latest"))
    settle(play)
    edit_input(
        play, lambda given: [node["report"].update(prepared_images=prepared) for node in given["nodes"].values()]
    )
    release(play, "v2")
    return play, after(play, 0.4)


def test_the_old_instance_stops_once_the_image_is_prepared():
    play, waiting = updating(prepared := [])
    assert images(play) == {"site.1"} and "to prepare the image of web" in role(waiting)["update"]["waits_for"]
    (image,) = waiting.outcome.data["network"]["upcoming_images"]["site"]
    prepared.append(f"site/{image}")
    assert not any(
        node["roles"]["site"]["daemons"] for node in play.round().outcome.data["nodes"].values() if node["roles"]
    )
    assert "upcoming_images" not in settle(play).outcome.data["network"] and images(play) == {image}


def test_a_node_that_never_prepares_it_does_not_fail_the_update():
    play, _ = updating([])
    assert role(settle(play))["version"] == "v2"


@pytest.mark.parametrize(("prepared", "order"), [(None, "stop-first"), ([], "start-first")])
def test_older_nodes_and_other_services_do_not_wait(prepared, order):
    assert role(updating(prepared, order)[1])["version"] == "v2"
