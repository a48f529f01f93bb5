"""The scheduler never leaves a volume to two writers that must not overlap, and no update waits for ever."""

import pytest

from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, images, running, settle, simulate

START_FIRST = {"update-order": "start-first"}
UPDATES = {
    "rolling": {},
    "canary": {"steps": [{"share": "50%", "hold": "1s"}]},
    "blue-green": {"strategy": "blue-green", "keep-old": "10s"},
    "migration": {"steps": [{"run": "migrate"}]},
}


def release(name, image, declared=None, update="rolling"):
    return {
        "daemons": {name: {"image": image, "named_volumes": ["data"]}},
        "commands": {"migrate": {"image": "tools"}},
        "role": {
            "daemons": {name: declared or {}},
            "commands": {"migrate": {"after": [name]}},
            "update": {"up-timeout": "60s", **UPDATES[update]},
        },
    }


def start(first, stop_s=8, **stopping):
    """Return a cluster whose instances take a while to stop, and the number of live ones in each round."""
    play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 1}}")
    play._versions["broken"] = NewVersion(role="site", name="", like="", broken=True)
    last_seen = {}
    alive = []

    def report(document):
        (node,) = document["nodes"].values()
        for sandbox in node["report"]["sandboxes"].values():
            sandbox.update(volumes=["data"], free_gib=10)
        instances = node["report"]["instances"]
        last_seen.update({name: play.now for _, name in running(play)})
        for name in (name for name, at in last_seen.items() if play.now - at < stop_s * 1000):
            instances.setdefault(name, {"state": "stopping", "since": 0, "image": ""} | stopping)
        for instance in instances.values():
            if instance["image"].startswith("postgres"):
                instance["database"] = "data"
        alive.append(len(instances))

    edit_input(play, report)
    play.runtime["site"] = {"v1": first}
    settle(play)
    after(play, 1)
    return play, alive


def act(play, action, **fields):
    answer = answer_to(play, role="site", action=action, **fields)
    settle(play)
    return answer


@pytest.mark.parametrize(("stopping", "image"), [({}, "new"), ({"drained": True}, "old")])
def test_a_long_drain_does_not_count_against_the_new_release_but_a_stuck_stop_does(stopping, image):
    play, _ = start(release("app", "old"), stop_s=100, **stopping)
    play.runtime["site"]["v2"] = release("app", "new")
    act(play, "start_update", version="v2")
    assert images(play) == {image}


def test_an_update_says_that_it_waits_for_a_drain():
    play, _ = start(release("app", "old"), stop_s=100)
    play.runtime["site"]["v2"] = release("app", "new")
    answer_to(play, role="site", action="start_update", version="v2")
    after(play, 0.5)
    assert play.schedule["roles"]["site"]["update"]["waits_for"] == "the previous app to finish its requests"


def test_an_update_says_that_an_instance_of_an_earlier_release_is_in_its_way():
    play, _ = start(release("app", "old", START_FIRST))

    def report(document):
        (node,) = document["nodes"].values()
        node["report"]["instances"]["site/app-b.0"] = {"state": "stopping", "since": 0, "image": "older"}

    edit_input(play, report)
    play.runtime["site"]["v2"] = release("app", "new", START_FIRST)
    answer_to(play, role="site", action="start_update", version="v2")
    after(play, 0.5)
    waits_for = play.schedule["roles"]["site"]["update"]["waits_for"]
    assert waits_for == "an earlier app to exit, for up to its `stop_grace_period`"


@pytest.mark.parametrize("update", ["rolling", "blue-green"])
@pytest.mark.parametrize(("image", "at_once"), [("postgres", 1), ("uploads", 2)])
def test_start_first_overlaps_unless_the_node_reports_a_database(image, at_once, update):
    play, alive = start(release("app", image, START_FIRST, update))
    play.runtime["site"]["v2"] = release("app", f"{image}.2", START_FIRST, update)
    act(play, "start_update", version="v2")
    assert (images(play), max(alive)) == ({f"{image}.2"}, at_once)


@pytest.mark.parametrize("update", UPDATES)
@pytest.mark.parametrize("declared", [None, START_FIRST])
@pytest.mark.parametrize("action", ["start_update", "force_version"])
def test_a_renamed_daemon_starts_after_the_old_one_has_exited_also_in_a_rollback(action, declared, update):
    play, alive = start(release("db", "old", declared, update))
    play.runtime["site"]["v2"] = release("store", "new", declared, update)
    act(play, action, version="v2")
    assert images(play) == {"new"}
    act(play, "rollback")
    assert (images(play), max(alive)) == ({"old"}, 1)


def test_a_rename_that_fails_is_undone_without_overlap():
    play, alive = start(release("db", "old"))
    play.runtime["site"]["v2"] = release("store", "broken")
    act(play, "start_update", version="v2")
    assert (images(play), max(alive)) == ({"old"}, 1)


def test_a_database_cannot_be_scaled_even_while_it_is_stopped():
    play, _ = start(release("db", "postgres"))
    for count in (0, 1):
        assert act(play, "scale", daemon="db", count=count)["ok"]
        assert "a volume of its own" in act(play, "scale", daemon="db", count=2)["error"]
        assert len(running(play)) == count
    play.runtime["site"]["v2"] = release("db", "uploads")
    act(play, "start_update", version="v2")
    play.round()
    assert act(play, "scale", daemon="db", count=2)["ok"]


@pytest.mark.parametrize(
    ("old", "new", "at_once"),
    [(["ro"], ["ro"], 2), (["ro", "rw"], ["ro", "rw"], 1), (["rw"], ["ro"], 1), (["ro"], ["rw"], 1), ([], [], 1)],
)
def test_a_daemon_that_only_reads_its_volumes_overlaps(old, new, at_once):
    def mounting(image, modes):
        made = release("proxy", image)
        mounts = {f"/{mode}": {"volume": "data", "read_only": mode == "ro"} for mode in modes}
        made["daemons"]["proxy"]["volume_mounts"] = mounts
        return made

    play, alive = start(mounting("nginx", old))
    play.runtime["site"]["v2"] = mounting("nginx.2", new)
    act(play, "start_update", version="v2")
    assert (images(play), max(alive)) == ({"nginx.2"}, at_once)
