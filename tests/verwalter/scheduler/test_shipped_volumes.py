"""A volume with shipped files has no node until it is written to."""

import pytest

from manor.model.project_section import MountRecord
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import deployed_mounts
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, role, running, settle
from tests.verwalter.scheduler.test_releases import deploy, disks, play  # noqa: F401 (fixtures)


def hosts(play, image):  # noqa: F811
    return sorted(host for (host, _), instance in running(play).items() if instance.image == image)


@pytest.mark.parametrize("writers", [["n3"], ["n1", "n3"]])
def test_readers_spread_and_follow_the_first_write(play, disks, writers):  # noqa: F811
    for daemon in play.runtime["site"]["v1"]["daemons"].values():
        daemon["shipped_volumes"] = ["files"]
        daemon["volume_mounts"] = {"/files": {"volume": "files", "read_only": True}}
    assert role(settle(play))["volumes"] == {"data": "n2"}
    assert hosts(play, "web.1") == ["n1", "n2", "n3"]
    for host in writers:
        disks[host].add("files")
    assert role(after(play, 1))["volumes"] == {"data": "n2", "files": writers[0]}
    assert hosts(play, "web.1") == [writers[0]] * 3
    assert hosts(play, "db.1") == ["n2"]  # its own volume counts more


def test_writers_start_on_one_node_and_leave_it_together_until_they_write(play):  # noqa: F811
    deploy(play, "v1", {"daemons": {"web": {"instances": 3}}}, db=None, worker="worker.1")
    for daemon in play.runtime["site"]["v1"]["daemons"].values():
        daemon["shipped_volumes"] = ["files"]
    settle(play)
    (first,) = hosts(play, "worker.1")
    assert hosts(play, "web.1") == [first] * 3
    answer_to(play, role="_cluster", action="drain_node", node=first)
    after(play, 5)
    (second,) = hosts(play, "worker.1")
    assert second != first and hosts(play, "web.1") == [second] * 3


def test_a_new_volume_goes_where_its_daemon_runs_even_if_the_image_comes_there_last(play):  # noqa: F811
    deploy(play, "v1", {}, db=None)
    settle(play)
    (host,) = hosts(play, "web.1")
    is_late = True

    def delay_image(document):
        if is_late:
            document["nodes"][host]["report"]["sandboxes"]["site"]["images"].pop("web.2", None)

    edit_input(play, delay_image)
    deploy(play, "v2", {"daemons": {"web": {"volumes": ["kept"]}}}, web="web.2", db=None)
    play.round()
    is_late = False
    assert role(settle(play))["volumes"] == {"kept": host}


def test_a_pin_records_what_its_path_is(play, disks):  # noqa: F811
    record = {"path": "pages", "kind": "files", "volume": "files"}
    release = play.runtime["site"]["v1"]
    release["project"] = {"name": "site", "kind": "compose", "mounts": [record]}
    release["daemons"]["web"]["shipped_volumes"] = ["files"]
    assert deployed_mounts(Schedule(settle(play).outcome.data), "site") == [MountRecord(**record)]
    disks["n3"].add("files")
    mounts = {key: pin.mount for key, pin in Schedule(after(play, 1).outcome.data).pins.items()}
    assert mounts == {"site/data": None, "site/files": MountRecord(**record)}
