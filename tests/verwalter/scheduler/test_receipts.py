"""An action that is sent again has one effect, whatever has become of the schedule of the leader that got it first."""

import pytest

from manor.verwalter.scheduler.roles.receipts import RECEIPTS_MAX
from tests.verwalter.scheduler.simulated_cluster import answer_to, edit_input, release, role, settle, simulate, site

START = {"action": "start_update", "version": "v2"}
PAUSE = {"action": "pause"}
RUN = {"action": "run", "command": "migrate"}
CASES = {
    "restart": [{"action": "restart"}],
    "remove": [{"action": "remove"}],
    "run": [RUN],
    "claim_run": [{"action": "claim_run", "command": "migrate", "node": "n1"}],
    "start_update": [START],
    "pause": [START, PAUSE],
    "resume": [START, PAUSE, {"action": "resume"}],
    "revert": [START, {"action": "revert"}],
    "rollback": [START, {"action": "rollback"}],
}


@pytest.fixture
def play():
    play = simulate(site(3))
    edit_input(play, lambda document: document["partition"].update(minority_allowed=False))
    settle(play)
    release(play, "v2")
    return play


def send(play, action, request_id="first"):
    return answer_to(play, role="site", request_id=request_id, **action)


def state(play):
    return play.schedule["state"]["site"]


def send_to_a_replaced_leader(play, *actions):
    """Apply the actions in a schedule that no other node has, and that the next leader gets late."""
    stored = play.schedule
    play.now += 1
    responses = [send(play, action) for action in actions]
    late, play.schedule = [play.schedule], stored

    def add_late_parent(document):
        if late:
            document["parents"].append(late.pop())
            document["parent_info"].append({"hash": "late", "timestamp": play.now, "epoch": 0})

    edit_input(play, add_late_parent)
    return responses


def prepare(play, case):
    """Send the actions that lead up to the case's own, and return that."""
    *earlier, action = CASES[case]
    for one in earlier:
        assert send(play, one)["ok"]
    return action


def effects(role_state):
    update = role_state.get("update") or {}
    return {
        "update": (bool(update), "paused_ts" in update, update.get("backward", False)),
        "runs": len(role_state.get("runs", ())),
        "removed": "removed" in role_state,
    }


@pytest.mark.parametrize("case", CASES)
def test_a_repeated_action_gets_the_first_response_and_changes_nothing(play, case):
    action = prepare(play, case)
    response = send(play, action)
    play.act(role="site", request_id="first", **action)
    repeated = play.round()
    assert response["ok"] and list(repeated.answers.values()) == [response]
    assert f"site: {response['message']}" not in repeated.outcome.changes


@pytest.mark.parametrize("case", CASES)
def test_an_action_that_only_a_replaced_leader_had_takes_effect_once(play, case):
    action = prepare(play, case)
    before = effects(state(play))
    send_to_a_replaced_leader(play, action)
    assert send(play, action)["ok"]
    now = effects(state(play))
    assert now != before and now["runs"] <= 1


def test_a_run_that_the_next_leader_drops_is_started_again_although_a_restart_has_lasted(play):
    restart = {"action": "restart"}
    first_run, first_restart = send_to_a_replaced_leader(play, RUN, restart)
    play.round()
    assert first_run["ok"] and send(play, restart) == first_restart
    assert send(play, RUN)["message"] in state(play)["runs"]


def test_a_restart_that_has_ended_is_not_repeated(play):
    send(play, {"action": "restart"})
    settle(play)
    assert send(play, {"action": "restart"})["ok"] and "update" not in role(play.round())
    assert send(play, {"action": "restart"}, "second")["ok"] and "update" in role(play.round())


def test_another_action_with_the_same_id_is_applied(play):
    for count in (4, 5):
        send(play, {"action": "scale", "daemon": "web", "count": count})
    assert settle(play).ready == {"site/web": 5}


def test_an_action_without_an_id_is_applied_each_time(play):
    assert answer_to(play, role="site", action="restart")["ok"]
    assert "an update is running" in answer_to(play, role="site", action="restart")["error"]


def test_receipts_do_not_accumulate(play):
    for number in range(RECEIPTS_MAX + 3):
        send(play, {"action": "dismiss"}, number)
    assert len(state(play)["receipts"]) == RECEIPTS_MAX


def test_an_unchanged_deployment_outlasts_its_leader_and_refuses_whoever_has_not_seen_it(play):
    record = {"action": "record_unchanged", "deployment": {"version": "v1"}}
    assert send_to_a_replaced_leader(play, record)[0]["ok"]
    assert send(play, record | {"last_unchanged": 0}, "second")["overtaken_by"] == "v1"
    assert send(play, record | {"last_unchanged": 1}, "third")["ok"]
    assert play.schedule["roles"]["site"]["unchanged_deployment"]["number"] == 2


def test_an_unchanged_deployment_is_refused_once_another_version_runs(play):
    assert send(play, {"action": "record_unchanged", "deployment": {"version": "v0"}})["overtaken_by"] == "v1"
    assert play.schedule["roles"]["site"]["unchanged_deployment"] is None


def test_a_run_starts_only_once_a_majority_has_its_receipt(play):
    run_id = send(play, RUN)["message"]
    assert play.schedule["jobs"] == {}
    assert [job["id"] for jobs in play.round().outcome.data["jobs"].values() for job in jobs] == [run_id]
