"""A stale copy of a volume becomes live only by an operator's action; and membership survives a merge."""

import json
from types import SimpleNamespace

import pytest

from manor.model.reports import Sandbox
from manor.model.role_state import Parent, merge_cluster
from manor.model.schedule_parts import Schedule
from manor.model.volumes.pin import Arrival, VolumePin
from manor.model.volumes.policy.copies import stale_holders
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, role, running, settle, simulate
from tests.verwalter.scheduler.test_releases import DECLARATION, database, deploy, disks, pin, play, volume_action

__all__ = ["disks", "play"]  # fixtures


def lose(play, host):
    play.machines[host].off_since = play.now
    play.machines[host].instances.clear()
    after(play, 1)
    return answer_to(play, role="_cluster", action="forget_node", node=host)["message"]


def test_the_last_copy_is_neither_served_nor_backed_up_until_it_is_promoted(play, disks):
    deploy(play, "v1", DECLARATION | {"backups": {"data": {"schedule": "* * * * *", "command": ["dump"]}}})
    settle(play)
    disks["n1"].add("data")
    assert "the live copy of site/data is on n2" in volume_action(play, "promote_volume", node="n1")["error"]
    assert "the services of site/data wait" in lose(play, "n2")
    backups = pin(play).get("backups")
    wait = {"cause": "gone", "volume": "site/data", "node": "n2", "stale": ["n1"]}
    assert role(after(play, 3))["volume_waits"] == {"db": wait}
    assert not database(play) and pin(play).get("backups") == backups
    assert "has no copy" in volume_action(play, "promote_volume", node="n3")["error"]
    assert volume_action(play, "promote_volume", node="n1")["ok"]
    settle(play)
    assert [host for host, _ in database(play)] == ["n1"]


def test_the_schedule_names_the_volumes_that_off_site_backups_leave_out(play, disks):
    assert Schedule({"roles": {"site": role(after(play, 1))}}).excluded_volumes == set()
    deploy(play, "v2", DECLARATION | {"no-backup": ["data"]})
    settle(play)
    assert Schedule({"roles": {"site": role(after(play, 1))}}).excluded_volumes == {"site/data"}


@pytest.mark.parametrize(("names", "excluded"), [(["data"], {"site/data"}), ([], set())])
def test_the_last_release_decides_whether_a_removed_projects_volume_is_backed_up(play, disks, names, excluded):
    deploy(play, "v2", DECLARATION | {"no-backup": ["data"]})
    settle(play)
    deploy(play, "v3", DECLARATION | {"no-backup": names})
    settle(play)
    assert answer_to(play, role="site", action="remove")["ok"]
    assert Schedule(play.schedule).excluded_volumes == excluded
    for _ in play.rounds(3):
        assert Schedule(play.schedule).excluded_volumes == excluded
    assert not running(play)


def test_a_removed_services_volume_stays_excluded(play, disks):
    deploy(play, "v2", DECLARATION | {"no-backup": ["data"]})
    settle(play)
    deploy(play, "v3", {"daemons": {"web": {}}}, db=None)
    settle(play)
    assert Schedule(play.schedule).excluded_volumes == {"site/data"}


def test_a_role_keeps_the_exclusion_of_another_in_its_sandbox():
    roles = """schema: 1
roles:
  site: {sandbox: site, no-backup: [data], daemons: {web: {volumes: [data]}}}
  tools: {sandbox: site, runtime: site, daemons: {web: {}}}
"""
    play = simulate(roles)
    after(play, 2)
    assert pin(play).get("no_backup")
    for name in ("site", "tools"):
        play.act(role=name, action="remove")
        after(play, 2)
        assert Schedule(play.schedule).excluded_volumes == {"site/data"}


def test_a_backup_in_a_replaced_repository_is_no_longer_listed(play, disks):
    settle(play)
    backups = {"newest": {"site/data": {"ts": 5, "volume_id": pin(play).get("id", "")}}}
    edit_input(play, lambda document: document["nodes"]["n2"]["report"].update(backups=dict(backups)))
    after(play, 1)
    backups["newest"] = {}
    after(play, 1)
    assert pin(play)["off_site"]["ts"] == 5
    backups["repository_since"] = 6
    after(play, 1)
    assert not pin(play).get("off_site")


@pytest.mark.parametrize(("reporter", "remaining"), [("n2", 3), ("n2", None), ("n1", None)])
def test_a_backup_that_is_gone_gives_way_to_the_one_before(play, disks, reporter, remaining):
    settle(play)
    reports = {"n1": {}, "n2": {"newest": {"site/data": {"ts": 5, "volume_id": pin(play).get("id", "")}}}}

    def report(document):
        for node, backups in reports.items():
            document["nodes"][node]["report"]["backups"] = backups

    edit_input(play, report)
    after(play, 1)
    newest = reports["n2"].pop("newest")["site/data"] | {"ts": remaining}
    reports[reporter] = {"voided": {"site/data": 6}, "newest": {"site/data": newest} if remaining else {}}
    after(play, 1)
    assert (pin(play).get("off_site") or {}).get("ts") == remaining


@pytest.mark.parametrize("loss", ["node", "disk"])
def test_the_pin_keeps_the_restorable_spans_of_a_lost_volume(play, disks, loss):
    settle(play)
    summary = {"spans": [{"since": 1, "until": 2}, {"since": 3}]}
    backups = {}
    emptied = {}

    def report(document):
        if document["nodes"].get("n2", {}).get("report"):
            document["nodes"]["n2"]["report"]["backups"] = dict(backups)
            document["nodes"]["n2"]["report"]["sandboxes"]["site"].update(emptied)

    edit_input(play, report)
    for reported in (summary, None, summary):  # turned off, and on again
        backups.update(continuous={"site/data": reported} if reported else {}, is_repository_local=True)
        after(play, 1)
        assert json.loads(json.dumps(pin(play).get("continuous"))) == reported
    if loss == "node":
        lose(play, "n2")
    else:
        emptied["volumes"] = []
    backups.clear()
    after(play, 3)
    assert json.loads(json.dumps(pin(play)["continuous"])) == summary
    assert pin(play)["is_repository_local"]


def test_the_users_of_a_volume_wait_until_its_dump_is_loaded(play, disks):
    settle(play)
    assert "was created meanwhile" in volume_action(play, "pin_volume_for_dump", node="n2")["error"]
    answer_to(play, role="site", action="remove")
    after(play, 1)
    assert volume_action(play, "forget_volume")["ok"]
    disks["n2"].clear()
    assert volume_action(play, "pin_volume_for_dump", node="n1")["ok"]
    deploy(play, "v2")
    assert "is being restored from a dump on n1" in role(after(play, 10))["unplaced_reasons"]["db"]
    assert not database(play)
    disks["n1"].add("data")
    settle(play)
    assert [host for host, _ in database(play)] == ["n1"]


def test_a_copy_that_is_left_of_a_deleted_volume_is_not_used(play, disks):
    settle(play)
    answer_to(play, role="site", action="remove")
    after(play, 1)
    assert volume_action(play, "forget_volume")["ok"] and not running(play)
    deploy(play, "v2")
    assert "it was deleted, but a copy is left on n2" in role(after(play, 1))["unplaced_reasons"]["db"]
    disks["n2"].clear()
    assert settle(play).ready["site/db"] == 1


def test_a_node_that_dies_before_it_reports_a_moved_volume_has_not_lost_it(play, disks):
    settle(play)
    volume_action(play, "lock_volume")
    after(play, 0.5)
    disks["n2"].clear()
    play.machines["n1"].off_since = play.now
    assert volume_action(play, "unlock_volume", node="n1")["ok"]
    assert role(after(play, 2))["volume_waits"]["db"]["cause"] == "node_dead"
    play.machines["n1"].off_since = None
    assert role(after(play, 1))["volume_waits"]["db"]["cause"] == "gone"  # it has returned without the data


def test_restoring_a_schedule_does_not_return_to_a_stale_copy(play, disks):
    earlier = settle(play).outcome.data
    volume_action(play, "lock_volume")
    after(play, 0.5)
    disks["n1"].add("data")
    volume_action(play, "unlock_volume", node="n1")
    current = settle(play).outcome.data["state"]["_cluster"]
    restoring = play._input() | {"parents": [earlier], "volume_state": {"volumes": current["volumes"]}}
    assert play._run(restoring, False).schedule["roles"]["site"]["volumes"] == {"data": "n1"}


@pytest.mark.parametrize(("admitted_at", "forgotten"), [(3, {}), (1, {"n2": 2})])
def test_the_later_of_forgetting_and_admitting_wins_a_merge(admitted_at, forgotten):
    states = [{"forgotten": {"n2": 2}}, {"admitted": {"n2": admitted_at}}]
    parents = [Parent(str(at), at, {"state": {"_cluster": state}}) for at, state in enumerate(states)]
    assert merge_cluster(parents).forgotten == forgotten


def test_a_removed_project_still_lists_its_volumes(play):
    """Its next deployment decides by them what a mounted directory becomes, and which host names to keep."""
    assert role(settle(play))["volumes"] == {"data": "n2"}
    answer_to(play, role="site", action="remove")
    removed = role(settle(play))
    assert (removed["version"], removed["volumes"]) == (None, {"data": "n2"})


@pytest.mark.parametrize(
    "unknown",
    [
        {"modes": {"n2": {"mode": "later", "ts": 1}}},
        {"rebalancing": {"move": 1}},
        {"volumes": {"site/odd": {"host": []}}},
    ],
)
def test_an_entry_of_a_later_release_costs_no_other(unknown):
    known = {"modes": {"n1": {"mode": "drain", "ts": 1}}, "volumes": {"site/data": {"host": "n1", "ts": 1}}}
    stored = known | {name: known.get(name, {}) | table for name, table in unknown.items()}
    merged = merge_cluster([Parent("a", 1, {"state": {"_cluster": stored}})])
    assert {key: pin.host for key, pin in merged.volumes.items()} == {"site/data": "n1"}
    assert {host: mode.mode for host, mode in merged.modes.items()} == {"n1": "drain"}


def test_a_removal_can_be_sent_again_to_the_next_leader(play):
    settle(play)
    assert answer_to(play, role="_cluster", action="drain_node", node="n3")["ok"]
    after(play, 2)
    first = answer_to(play, role="_cluster", action="remove_node", node="n3")
    assert first["ok"], first
    del play.machines["n3"]
    assert answer_to(play, role="_cluster", action="remove_node", node="n3") == first
    assert "unknown node" in answer_to(play, role="_cluster", action="remove_node", node="n9")["error"]


def test_the_stale_copy_that_was_live_last_is_offered_first():
    arrivals = [Arrival(host="n3", generation=5), Arrival(host="n2", generation=9)]
    sandboxes = {"site": Sandbox(volumes=["data"])}
    nodes = {host: SimpleNamespace(host=host, state="alive", sandboxes=sandboxes) for host in ("n1", "n2", "n3")}
    assert stale_holders("site/data", VolumePin(host="n2", ts=9, arrivals=arrivals), nodes) == ["n3", "n1"]
