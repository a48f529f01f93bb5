"""An update passes through named phases, and clients see the same ones as the scheduler."""

import itertools

import msgspec
import pytest

from manor.cli.nodes.status import _describe_update
from manor.model import role_state
from manor.model.responses import Phase, Update, WaitInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_roles
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, role, simulate, site


def start_update(settings):
    play = simulate(site(4, update=settings), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n")
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    return play


def received_update(schedule):
    update = describe_roles(Schedule(schedule), {}, [])["site"].update
    return msgspec.json.decode(msgspec.json.encode(update), type=Update | None)


@pytest.mark.parametrize(
    ("settings", "phases"),
    [
        ("{}", ["progressing"]),
        ("{steps: [{share: 25%, hold: 20s}]}", ["progressing", "holding", "progressing"]),
        ("{strategy: blue-green, verify: 20s, keep-old: 20s}", ["progressing", "holding", "switched"]),
    ],
)
def test_a_client_sees_each_phase_in_order(settings, phases):
    updates = [received_update(round.outcome.data) for round in start_update(settings).rounds(2)]
    assert [phase for phase, _ in itertools.groupby(update and update.phase for update in updates)] == [*phases, None]


def test_a_pause_that_expires_after_the_switch_returns_to_the_old_instances():
    def fail_new_instances(document):
        for node in document["nodes"].values():
            for name, instance in node["report"]["instances"].items():
                if "web-b" in name:
                    instance["state"] = "failed"

    play = start_update("{strategy: blue-green, keep-old: 10m, on-failure: pause, pause-limit: 30s}")
    after(play, 1)
    edit_input(play, fail_new_instances)
    update = received_update(play.round().outcome.data)
    assert (update.phase, update.is_paused_by_failure) == (Phase.SWITCHED, True)
    ended = role(after(play, 1))
    assert (ended["version"], ended.get("update")) == ("v1", None)
    assert ended["failed_versions"]["v2"]["reason"] == "it was paused for too long"


def test_a_client_gets_a_wait_as_a_kind_and_as_a_sentence():
    play = start_update("{steps: [{share: 50%, hold: manual}]}")
    info = describe_roles(Schedule(after(play, 1).outcome.data), {}, [])["site"]
    assert (info.wait_info, info.update.waits_for) == (WaitInfo("operator"), "somebody to run `manor proceed -p site`")


def test_a_pause_keeps_the_phase():
    play = start_update("{steps: [{share: 50%, hold: manual}]}")
    after(play, 1)
    for action, shown in [
        ("pause", "updating 50% of the instances to v2, holding, paused"),
        ("resume", "updating 50% of the instances to v2, holding"),
        ("revert", "rolling back to v1"),
        ("pause", "rolling back to v1, paused"),
    ]:
        assert answer_to(play, role="site", action=action)["ok"]
        assert _describe_update(received_update(play.schedule)) == shown


@pytest.mark.parametrize(
    ("stored", "phase"),
    [
        ({}, Phase.PROGRESSING),
        ({"rollback": True}, Phase.PROGRESSING),
        ({"hold_ts": 0}, Phase.HOLDING),
        ({"hold_ts": 1, "switched_ts": 2, "paused_ts": 3}, Phase.SWITCHED),
        ({"only_migrations": True}, Phase.MIGRATING),
        ({"only_migrations": True, "backward": True}, Phase.REVERTING),
        ({"paused_ts": 1, "backward": True}, Phase.REVERTING),
    ],
)
def test_the_phase_is_derived_and_never_stored(stored, phase):
    document = {"id": "1-v2", "source": "a", "target": "b", "started_ts": 1} | stored
    state = role_state.read_role_state({"version": "v1", "version_ts": 0, "slots": {}, "update": document})
    assert state.phase is phase
    assert role_state.store_role_state(state)["update"] == document


@pytest.mark.parametrize("extra", [{}, {"phase": "unheard of"}], ids=["older node", "newer node"])
@pytest.mark.parametrize(("direction", "phase"), [("forward", Phase.PROGRESSING), ("backward", Phase.REVERTING)])
def test_without_a_known_phase_the_direction_decides(extra, direction, phase):
    assert msgspec.convert({"direction": direction} | extra, Update).phase is phase


def test_a_custom_schedulers_state_is_not_read_as_a_phase():
    schedule = {"roles": {"site": {"update": {"direction": "backward"}}}, "state": {"site": {"update": {"stage": 3}}}}
    assert received_update(schedule).phase is Phase.REVERTING
