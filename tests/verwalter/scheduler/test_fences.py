"""When the leader ends a fence, and since when a node's copy of a volume is stale."""

from types import SimpleNamespace

import pytest

from manor.model.reports import Sandbox
from manor.model.volumes.operation import Operation, Phase, Step
from manor.model.volumes.pin import VolumeLock, VolumePin
from manor.model.volumes.policy.copies import left_at, lift_fences
from manor.model.volumes.transitions import Event, begin_generation
from tests.verwalter.scheduler.simulated_cluster import after, edit_input, settle
from tests.verwalter.scheduler.test_releases import disks, pin, play

__all__ = ["disks", "play"]  # fixtures
KEY = "site/data"


def test_a_fenced_node_that_rejoins_with_its_volume_gets_one_later_generation(play):
    settle(play)
    before = pin(play)

    def report_fence(document):
        document["nodes"]["n2"]["report"]["sandboxes"]["site"]["fences"] = {"data": before["ts"]}

    edit_input(play, report_fence)
    after(play, 1)
    lifted = pin(play)
    assert lifted["ts"] > before["ts"] and lifted | {"ts": 0, "epoch": 0} == before | {"ts": 0, "epoch": 0}
    after(play, 1)
    assert pin(play) == lifted


def restoring(phase):
    return {"id": Operation(reason="a restore", steps=[Step(volume=KEY, target="new")], phase=phase)}


@pytest.mark.parametrize(
    ("fields", "state", "operations", "generation"),
    [
        ({}, "alive", {}, 101),  # above the fence, although the leader's clock is behind
        ({}, "alive", restoring(Phase.FAILED), 101),
        ({}, "alive", restoring(Phase.PREPARING), 5),
        ({}, "alive", restoring(Phase.COMMITTING), 5),
        ({}, "dead", {}, 5),
        ({}, "suspect", {}, 5),
        ({"host": "new"}, "alive", {}, 5),
        ({"swap": "id"}, "alive", {}, 5),
        ({"lock": VolumeLock(id="id", reason="a restore", until_ts=1)}, "alive", {}, 5),
    ],
)
def test_a_fence_ends_only_when_nothing_can_still_take_the_volume_away(fields, state, operations, generation):
    pins = {KEY: VolumePin(**{"host": "old", "ts": 5, **fields})}
    nodes = {
        "old": SimpleNamespace(state=state, sandboxes={"site": Sandbox(fences={"data": 100})}),
        "new": SimpleNamespace(state="alive", sandboxes={}),
    }
    lift_fences(pins, nodes, operations, 50, print)
    assert pins[KEY].generation == generation


@pytest.mark.parametrize(
    ("route", "expected"),
    [("a", None), ("aa", None), ("ab", 10), ("abbc", 10), ("aba", None), ("abac", 30), ("bac", 20)],
)
def test_a_copy_is_stale_since_the_volume_last_left_its_node(route, expected):
    volume = VolumePin(host=route[0], ts=1)
    for step, host in enumerate(route[1:], 1):
        volume = begin_generation(volume, Event.FILLED, host, 10 * step)
    assert left_at(volume, "a") == expected
