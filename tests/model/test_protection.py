"""Each kind of backup, crossed with each reader of a volume's protection."""

from types import SimpleNamespace

import pytest

from manor.cli.doctor import production
from manor.data.backup.protocol import Response
from manor.data.volume_operations.premise_checks import check_copy_stale
from manor.model.backup_status import NodeBackups, RepositoryInUse
from manor.model.health import role_checks
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.protection import backup_coverage, describe_disk_loss
from manor.model.views.volumes import take_inventory
from manor.model.volume_wait import VolumeWait

KEY = "shop/data"
GROWING = {"continuous": {"spans": [{"since": 200}], "is_wal": True}}
LOCAL = {"is_repository_local": True}


def stored_on(*hosts):
    return {"backups": [{"ts": 200, "file": "1.tar.gz", "hosts": hosts}]}


# The fields of the pin of a volume that was created on `a` at the time 100. The node `c` is dead.
PINS = {
    "nothing": {},
    "spans of a deleted volume": {"continuous": {"spans": [{"since": 1, "until": 99}]}},
    "stored on its node": stored_on("a"),
    "stored on a dead node too": stored_on("a", "c"),
    "local snapshot": {"off_site": {"ts": 200}} | LOCAL,
    "local span": GROWING | LOCAL,
    "saved": {"saved": {"ts": 200, "place": "laptop:data.tar.gz", "size": 1}},
    "stored on a second node": stored_on("a", "b"),
    "ended span": {"continuous": {"spans": [{"since": 200, "until": 300}]}},
    "snapshot": {"off_site": {"ts": 200}},
    "growing span": GROWING,
}


def cluster_with(case, state_of_a):
    pin = {"host": "a", "ts": 100, "created_ts": 100, "exists": True} | PINS[case]
    nodes = {"a": NodeInfo(state=state_of_a), "b": NodeInfo(state="alive"), "c": NodeInfo(state="dead")}
    return Schedule({"state": {"_cluster": {"volumes": {KEY: pin}}}}), nodes


def doctor_says(monkeypatch, schedule, nodes):
    repository = RepositoryInUse(location="/backups", is_local=schedule.pins[KEY].is_repository_local)
    response = Response(id="cluster", status=NodeBackups(repository=repository))
    monkeypatch.setattr(production, "fetch_coverage", lambda _: backup_coverage(schedule, nodes, (), lambda _: True))
    monkeypatch.setattr(production.BackupNodes, "inventory", lambda _: take_inventory(schedule, nodes))
    monkeypatch.setattr(production.BackupNodes, "call", lambda *_: response)
    return next(production._check_volumes(SimpleNamespace(any_agent=lambda: None))).message


@pytest.mark.parametrize(
    ("case", "level", "loss", "doctor"),
    [
        ("nothing", "none", "no backup yet", "none of shop/data"),
        ("spans of a deleted volume", "none", "no backup yet", "none of shop/data"),
        ("stored on its node", "same disk", "only to that disk", "only inside the cluster"),
        ("stored on a dead node too", "same disk", "only to that disk", "only inside the cluster"),
        ("local snapshot", "same disk", "only to that disk", "the repository is on a's own disk"),
        ("local span", "same disk", "only to that disk", "the repository is on a's own disk"),
        ("saved", "saved file", "since `manor volumes save`", "only to a saved file"),
        ("stored on a second node", "second node", "since the last backup", "only inside the cluster"),
        ("ended span", "off-site", "since the last backup", "no restore of shop/data has been tested"),
        ("snapshot", "off-site", "since the last backup", "no restore of shop/data has been tested"),
        ("growing span", "continuous", "about a minute", "no restore of shop/data has been tested"),
    ],
)
def test_the_listing_the_guarantees_and_doctor_agree_on_a_live_volume(monkeypatch, case, level, loss, doctor):
    schedule, nodes = cluster_with(case, "alive")
    inventory = take_inventory(schedule, nodes)
    assert inventory.volumes[KEY].protection.level == level
    assert loss in describe_disk_loss({"data": schedule.pins[KEY]}, inventory.live_nodes)
    assert doctor in doctor_says(monkeypatch, schedule, nodes)


def status_says(schedule, nodes, cause):
    wait = VolumeWait(volume=KEY, cause=cause, node="a")
    return role_checks._volume_remedy(SimpleNamespace(scheduled=schedule, nodes=nodes), [wait])[0]


@pytest.mark.parametrize(
    ("case", "advice", "may_delete"),
    [
        ("nothing", "No backup of `data` is known", False),
        ("spans of a deleted volume", "No backup of `data` is known", False),
        ("stored on its node", "No backup of `data` is known", False),
        ("stored on a dead node too", "No backup of `data` is known", False),
        ("local snapshot", "No backup of `data` is known", False),
        ("local span", "No backup of `data` is known", False),
        ("saved", "`data` was saved to laptop:data.tar.gz", True),
        ("stored on a second node", "restore a backup", True),
        ("ended span", "restore a backup", False),
        ("snapshot", "restore a backup", True),
        ("growing span", "restore a backup", False),
    ],
)
def test_status_and_the_removal_of_the_last_copy_agree_once_the_node_is_dead(case, advice, may_delete):
    schedule, nodes = cluster_with(case, "dead")
    assert advice in status_says(schedule, nodes, "node_dead")
    volume = take_inventory(schedule, nodes).volumes[KEY]
    assert volume.protection.level != "continuous"
    volume.copies = ["b"]
    evidence = SimpleNamespace(node="b", copy_of=lambda _: None, pins=schedule.pins)
    (finding,) = check_copy_stale(evidence, volume, None)
    assert finding.is_failure != may_delete


@pytest.mark.parametrize("case", ["stored on its node", "local snapshot", "local span"])
def test_status_offers_a_backup_on_the_same_disk_if_only_the_directory_is_gone(case):
    assert "restore a backup" in status_says(*cluster_with(case, "alive"), "gone")
