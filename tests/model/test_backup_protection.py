"""What the leader, the guarantees, `manor status` and the metric make of a node's continuous backups."""

import asyncio
import time
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from manor.cli.data import volumes
from manor.cli.nodes import status
from manor.data.backup.continuous import maintenance
from manor.model.backup_status import (
    BackupFailure,
    Continuity,
    NodeBackups,
    RepositoryInUse,
    VolumeBackupStatus,
    report_backups,
)
from manor.model.reports import NodeReport
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.backup_notices import backup_notices
from manor.model.views.protection import describe_disk_loss, protection_of
from manor.model.views.volumes import take_inventory
from manor.model.volumes.pin import OffSiteBackup, RestorableSpan, SavedCopy, StoredBackup, VolumePin
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health import backup_ages as metric
from manor.verwalter.health.backup_ages import backup_ages
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.places import node_at
from tests.data.backup.test_node import configure
from tests.model.test_problems import World

KEY = "shop/data"
NOW, MINUTE = 1_800_000_000_000, 60_000
GROWING = RestorableSpan(since=NOW - 100 * MINUTE, is_wal=True)
STREAM = Continuity(is_wal=True, protected_until=NOW, spans=(GROWING,))
FILES = Continuity(protected_until=NOW, every_s=300, spans=(replace(GROWING, is_wal=False),))
UNTIL_UP_TO_DATE = "the writes to `data` since the last backup, until its continuous backup is up to date"
REPOSITORY = RepositoryInUse(location="/backups")


def backups_with(continuity, repository=REPOSITORY, **fields):
    volume = VolumeBackupStatus(since=NOW - 500 * MINUTE, continuity=continuity, **fields)
    return NodeBackups(volumes={KEY: volume}, due={KEY: None}, repository=repository)


def report_of(continuity, now=NOW):
    return report_backups(backups_with(continuity), [KEY], now)


def pin_with(continuity, now=NOW, **fields):
    return VolumePin(host="a", ts=1, exists=True, continuous=report_of(continuity, now).continuous.get(KEY), **fields)


def test_the_report_changes_only_when_the_backup_falls_behind():
    later = replace(STREAM, protected_until=NOW + MINUTE)
    assert report_of(later, NOW + 2 * MINUTE) == report_of(STREAM)
    assert report_of(replace(FILES, every_s=660)) == report_of(replace(FILES, every_s=1140))
    behind = report_of(STREAM, NOW + 4 * MINUTE)
    assert behind.continuous[KEY].spans == (replace(GROWING, until=NOW),)
    assert behind == report_of(STREAM, NOW + 400 * MINUTE)


def test_a_dump_that_must_be_loaded_by_hand_protects_but_cannot_be_restored():
    backups = backups_with(None, last_good=NOW, unloadable="the database keeps /fast outside this volume")
    pin = pin_with(None, off_site=report_backups(backups, [KEY], NOW).newest[KEY])
    protection = protection_of(pin, {"a"})
    assert (protection.level, protection.can_restore) == ("off-site", False)


@pytest.mark.parametrize(("is_disabled", "level"), [(True, "off-site"), (False, "none")])
def test_spans_outlast_disabled_backups_but_not_a_window_that_is_turned_off(tmp_path, is_disabled, level):
    node = node_at(tmp_path)
    if not is_disabled:
        configure(node, "cluster")
    node.update_status(KEY, continuity=STREAM)
    maintenance.remove_leftovers(node)
    node.publish_due_times({})
    report = report_backups(read_backup_status(node.status_file), [KEY], NOW)
    pin = VolumePin(host="a", ts=1, exists=True, continuous=report.continuous.get(KEY))
    assert protection_of(pin, {"a"}).level == level


def test_the_spans_are_listed_without_their_node():
    schedule = {"state": {"_cluster": {"volumes": {KEY: msgspec.to_builtins(pin_with(STREAM))}}}}
    volume = take_inventory(Schedule(schedule), {}).volumes[KEY]
    assert (volume.spans, volume.lost) == ([GROWING], True)


@pytest.mark.parametrize(
    ("pin", "loss"),
    [
        (pin_with(replace(STREAM, second_node="b")), "seconds of writes to `data`"),
        (pin_with(STREAM), "about a minute of writes to `data`"),
        (pin_with(FILES), "about 5 minutes of writes to `data`"),
        (pin_with(replace(FILES, every_s=1000)), "about 20 minutes of writes to `data`"),
        (pin_with(STREAM, NOW + 4 * MINUTE), UNTIL_UP_TO_DATE),
        (pin_with(Continuity(is_wal=True), off_site=OffSiteBackup(ts=1)), UNTIL_UP_TO_DATE),
        (pin_with(None, off_site=OffSiteBackup(ts=1)), "the writes to `data` since the last backup"),
        (
            pin_with(None, backups=[StoredBackup(ts=1, file="f", hosts=["b"])]),
            "the writes to `data` since the last backup",
        ),
        (
            pin_with(None, backups=[StoredBackup(ts=1, file="f", hosts=["a"])]),
            "all of `data` (backed up only to that disk)",
        ),
        (pin_with(STREAM, is_repository_local=True), "all of `data` (backed up only to that disk)"),
        (pin_with(Continuity(is_wal=True)), "all of `data` (no backup yet)"),
        (
            pin_with(None, saved=SavedCopy(ts=1, place="pc:f", size=1)),
            "the writes to `data` since `manor volumes save`",
        ),
        (None, "all of `data` (no backup yet)"),
    ],
)
def test_what_a_lost_disk_costs(pin, loss):
    assert describe_disk_loss({"data": pin}, {"a", "b"}) == f"a lost disk costs {loss}"


def notices(backups):
    report = {"id": "a", "hostname": "a", "at": 0, "backups": msgspec.to_builtins(report_backups(backups, [KEY], NOW))}
    nodes = {name: {"state": "alive", "report": report} for name in "ab"}
    lines = status.describe({"leader": "a", "nodes": nodes, "roles": {}, "measured": {}, "wrong": []})
    return [line for line in lines if "backup" in line]


def test_status_mentions_continuous_backups_once_until_the_user_decides():
    undecided = backups_with(None, replace(REPOSITORY, is_window_unset=True))
    (line,) = notices(undecided)
    assert line.startswith("`manor backup enable REPOSITORY --window 7d` turns continuous backups on")
    assert describe_backup_errors(undecided, NOW) is None
    assert notices(backups_with(None)) == []
    assert notices(replace(undecided, due={})) == []  # backups were disabled


def test_status_names_a_volume_with_an_obstacle_but_not_its_files():
    backups = backups_with(replace(FILES, obstacle="the volume also has 'secret.txt'"))
    assert notices(backups) == ["shop/data is not backed up with each write; `manor backup list` says why."]
    assert b"secret" not in msgspec.json.encode(report_backups(backups, [KEY], NOW))
    assert describe_backup_errors(backups, NOW) is None


@pytest.mark.parametrize(
    ("backups", "pinned", "minutes"),
    [
        (backups_with(STREAM, last_good=NOW - 90 * MINUTE), None, 0),
        (backups_with(Continuity(spans=(replace(GROWING, until=NOW - MINUTE),))), None, 1),  # after a restart
        (backups_with(None, last_good=NOW - 90 * MINUTE), None, 90),
        (backups_with(None), {"ts": NOW - 700 * MINUTE}, 700),  # from before a move
        (backups_with(None), None, 500),
    ],
)
def test_the_age_rises_while_the_status_stands_still(backups, pinned, minutes):
    schedule = {"state": {"_cluster": {"volumes": {KEY: {"host": "a", "ts": 0, "off_site": pinned}}}}}
    assert backup_ages(backups, Schedule(schedule), NOW) == {KEY: 60 * minutes}
    assert backup_ages(backups, Schedule(schedule), NOW + 7000) == {KEY: 60 * minutes + 7}
    assert backup_ages(replace(backups, due={}), Schedule(schedule), NOW) == {}


def test_the_age_is_published_until_the_volume_leaves(monkeypatch):
    registry = CollectorRegistry()
    statuses = [backups_with(None, last_good=1), NodeBackups()]
    values = []

    def read_status():
        values.append(registry.get_sample_value("verwalter_backup_age_seconds", {"volume": KEY}))
        if not statuses:
            raise EOFError
        return statuses.pop(0)

    monkeypatch.setattr(metric, "Gauge", partial(Gauge, registry=registry))
    monkeypatch.setattr(metric, "read_backup_status", read_status)
    monkeypatch.setattr(metric, "_READ_EVERY_S", 0)
    began = time.time()
    with pytest.raises(EOFError):
        asyncio.run(metric.publish_backup_ages(lambda: None))
    assert values[0] is None and began - 1 < values[1] < time.time() and values[2] == 0


def test_a_backup_that_is_behind_is_one_alert_also_when_the_scheduled_one_fails():
    world = World()
    failure = BackupFailure(cause="unreachable", text="")
    alerts = set()
    for backups in (backups_with(STREAM), backups_with(replace(STREAM, failure=failure), failure=failure)):
        world.reports["n2"]["errors"] = {"backup": describe_backup_errors(backups, NOW + 4 * MINUTE)}
        world.look()
        (problem,) = world.problems
        assert "the continuous backup of shop/data is interrupted" in problem.message
        alerts.add((problem.kind, problem.role, problem.node, problem.severity))  # the labels of `ManorProblem`
    assert len(alerts) == 1


@pytest.mark.parametrize(("is_local", "place"), [(False, "off-site"), (True, "on a's own disk")])
def test_a_directory_on_the_nodes_disk_is_not_called_off_site(is_local, place):
    report = report_backups(backups_with(STREAM, replace(REPOSITORY, is_local=is_local)), [KEY], NOW)
    pin = pin_with(STREAM, off_site=OffSiteBackup(ts=1), is_repository_local=report.is_repository_local)
    schedule = {"state": {"_cluster": {"volumes": {KEY: msgspec.to_builtins(pin)}}}}
    continuous, scheduled = volumes._last_backups(
        take_inventory(Schedule(schedule), {"a": NodeInfo()}).volumes[KEY]
    ).split("; ")
    assert continuous == f"continuous, {place}" and scheduled.endswith(f", {place}")


@pytest.mark.parametrize(
    ("status", "is_unsaved"),
    [
        ({}, True),
        ({"last_good": NOW - 1}, True),
        ({"last_good": NOW}, False),
        ({"last_good": 1, "last_continuity": FILES}, False),
        ({"last_good": 1, "continuity": replace(FILES, protected_until=NOW - 1)}, True),
        ({"last_continuity": replace(STREAM, protected_until=NOW - 1)}, True),
        ({"last_continuity": replace(STREAM, protected_until=NOW - 1, second_node="b")}, False),
        ({"last_good": NOW - 1, "last_continuity": replace(STREAM, protected_until=NOW - 2, second_node="b")}, True),
    ],
)
def test_a_stale_copy_is_reported_if_it_was_written_after_its_last_backup(status, is_unsaved):
    backups = NodeBackups(volumes={KEY: VolumeBackupStatus(since=0, **status)})
    report = report_backups(backups, [KEY], NOW, {KEY: NOW, "shop/deleted": NOW})
    assert report.unsaved_copies == [KEY] * is_unsaved
    node = NodeInfo(state="alive", report=NodeReport(id="a", hostname="a", at=0, backups=report))
    lines = list(backup_notices({"a": node}))
    assert ["`manor volumes save shop/data --node a`" in line for line in lines] == [True] * is_unsaved


def test_a_node_remembers_how_far_it_had_backed_up_a_volume_that_has_left(tmp_path):
    node = node_at(tmp_path)
    node.update_status(KEY, continuity=FILES)
    node.update_status(KEY, continuity=None)
    assert [node.status(KEY).lacks_write(ts) for ts in (NOW, NOW + 1)] == [False, True]
