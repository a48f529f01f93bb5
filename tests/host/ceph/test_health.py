"""When a storage node may go down, and how much the pool holds."""

import msgspec
import pytest

from manor.host.ceph.config import Disk, Server, StorageConfig
from manor.host.ceph.health import Observation, StallWatch, judge_pool

CONFIG = StorageConfig(key="", servers={name: Server(address="", id=name, disk=Disk()) for name in "abc"})
GIB = 1 << 30


def observe(state="active+clean", osds="abc", monitors="abc", pool=None, **more):
    seen = {
        "osd_map": {
            "modified": "",
            "osds": [{"osd": "abc".index(name), "uuid": name, "up": int(name in osds), "state": []} for name in "abc"],
            "pools": [{"pool_name": "manor", "size": 3, "min_size": 2} | (pool or {})],
        },
        "quorum": {"quorum_names": [f"{name}-{name}" for name in monitors], "monmap": {"mons": []}},
        "groups": [{"state": "active+clean+scrubbing"}, {"state": state, "acting": [1, 0]}],
    }
    return msgspec.convert(seen | more, Observation)


def judge(**seen):
    return judge_pool(CONFIG, observe(**seen))


@pytest.mark.parametrize(
    ("seen", "dispensable"),
    [
        ({}, "abc"),
        ({"monitors": "ab"}, "c"),
        ({"osds": "ab", "state": "active+undersized+degraded"}, "c"),
        ({"osds": "ab", "monitors": "bc", "state": "active+undersized"}, ""),
        ({"osds": "ab", "state": "active+recovering+undersized+degraded"}, ""),
        ({"monitors": "ab", "state": "active+undersized+degraded"}, ""),
        ({"state": "active+undersized+degraded"}, ""),
        ({"state": "active+clean+inconsistent"}, ""),
        ({"osds": "ab", "state": "active+undersized+degraded+inconsistent"}, "c"),
        ({"state": "active+clean+laggy"}, ""),
        ({"state": "unknown"}, ""),
        ({"error": "Operation not supported"}, ""),
        ({"pool": {"min_size": 1}}, ""),
    ],
)
def test_a_node_may_go_only_if_the_others_have_every_write(seen, dispensable):
    assert "".join(name for name in "abc" if judge(**seen).risk_of_losing(name) is None) == dispensable


def test_the_smallest_disk_decides_the_capacity():
    disks = [{"bluestore_bdev_size": str(size * GIB)} for size in (200, 100)] + [{}]
    health = judge(disks=disks, images={"one": 5 * GIB})
    assert (health.capacity, health.unallocated) == (79.5 * GIB, 74.5 * GIB)


@pytest.mark.parametrize(
    ("node", "state", "expected"),
    [
        ("a", "active+clean+laggy", {}),
        ("b", "active+clean+laggy", {60: 1, 100: 1}),
        ("b", "peering", {90: 1}),
        ("b", "activating+degraded", {90: 1}),
        ("b", "undersized+degraded+peered", {}),  # it waits for a second copy
    ],
)
def test_only_the_primary_of_a_group_that_stays_stuck_peers_again(node, state, expected):
    watch = StallWatch(node)
    states = {now: "active+clean" if now == 20 else state for now in range(0, 110, 10)}
    found = {now: watch.stuck_osd(observe(state), now) for now, state in states.items()}
    assert {now: osd for now, osd in found.items() if osd is not None} == expected
