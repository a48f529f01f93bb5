"""A Compose service stays on the node whose directories it writes to."""

import pytest

from tests.verwalter.scheduler.simulated_cluster import after, answer_to, running, settle, simulate

UPLOADS = {"/uploads": {"volume": "/", "subpath": "srv/shop/uploads"}}
PART = {"/www": {"volume": "/", "subpath": "srv/shop/uploads/public", "read_only": True}}


def deploy(play, version, mounts=UPLOADS, **web):
    play.runtime.setdefault("site", {})[version] = {
        "project": {"name": "site", "kind": "compose"},
        "daemons": {
            "web": {"image": f"web.{version}", "volume_mounts": mounts},
            "reader": {"image": "reader.1", "volume_mounts": mounts and PART},
        },
        "commands": {"dump": {"image": "dump.1", "volume_mounts": mounts}},
        "role": {"daemons": {"web": {"instances": 2} | web}, "commands": {"dump": {"schedule": "* * * * *"}}},
    }
    if version != "v1":
        answer_to(play, role="site", action="start_update", version=version)
    after(play, 3)


def hosts(play, daemon=""):
    return sorted(host for host, name in running(play) if f"/{daemon}" in name)


@pytest.fixture
def play():
    return simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")


def test_all_that_mount_a_host_path_share_a_node_through_updates_and_a_drain(play):
    deploy(play, "v1")
    home = hosts(play)[0]
    assert hosts(play) == [home] * 3
    answer_to(play, role="_cluster", action="drain_node", node=home)
    after(play, 3)
    deploy(play, "v2", instances=3)
    assert hosts(play) == [home] * 4
    assert {one.image for one in running(play).values()} == {"web.v2", "reader.1"}
    assert [host for host, machine in play.machines.items() if machine.jobs] == [home]


def test_no_other_node_takes_over_until_the_dead_one_is_forgotten(play):
    deploy(play, "v1")
    home = hosts(play)[0]
    play.machines[home].off_since = play.now
    play.machines[home].instances.clear()
    after(play, 5)
    assert hosts(play) == []
    answer_to(play, role="_cluster", action="forget_node", node=home)
    after(play, 5)
    assert len([host for host in hosts(play) if host != home]) == 3


def test_a_constraint_moves_a_service_for_good(play):
    deploy(play, "v1")
    other = min(play.machines.keys() - set(hosts(play)))
    deploy(play, "v2", placement={"require": [f"host={other}"]})
    deploy(play, "v3")
    assert hosts(play, "web") == [other] * 2


def test_a_limit_per_node_still_spreads(play):
    deploy(play, "v1", placement={"max-per-node": 1})
    assert len(set(hosts(play, "web"))) == 2


def test_replicas_that_an_earlier_leader_has_spread_stay_where_they_are(play):
    deploy(play, "v1", mounts={}, instances=3)
    before = running(play)
    assert len(set(hosts(play, "web"))) == 3
    deploy(play, "v1", instances=3)
    settle(play)
    assert running(play) == before
