"""A project's volumes are backed up together, databases first, and are kept and restored as a set."""

from types import SimpleNamespace

from msgspec.structs import replace

from manor.data.backup import due
from manor.data.backup.history import expired_in_sets
from manor.data.backup.sets import scheduled_set
from manor.data.volume_operations.backup_sets import Attempt, back_up_together
from manor.model.backup_status import VolumeBackupStatus
from manor.model.schedule_parts import Schedule
from manor.model.volumes.pin import OffSiteBackup
from tests.data.backup.test_restore_plan import DATA, HOUR, facts, pin, plan, taken

MEDIA = "shop/a-media"
DAY = 24 * HOUR
TODAY = scheduled_set(2 * DAY)


def due_backup(key, statuses, minutes=0, remote=None):
    pins = {DATA: replace(pin("b"), off_site=remote), MEDIA: pin()}
    now = 2 * DAY + minutes * 60_000
    return due.find_due_backup(
        key, due.Facts(schedule="@daily", now=now, statuses=statuses, pins=pins, databases=[DATA])
    )


def backed_up(at, **fields):
    return VolumeBackupStatus(since=1, last_attempt=at, last_good=at, set_id=scheduled_set(at - at % DAY), **fields)


def test_files_wait_for_a_database_on_their_node():
    statuses = {DATA: backed_up(DAY), MEDIA: backed_up(DAY)}
    assert due_backup(MEDIA, statuses) is None
    assert due_backup(DATA, statuses).set_id == TODAY
    statuses[DATA] = backed_up(2 * DAY + 5)
    assert due_backup(MEDIA, statuses, 1) == due.DueBackup(set_id=TODAY, followed=[2 * DAY + 5])


def test_files_wait_a_while_for_a_database_on_another_node_and_follow_a_late_one():
    statuses = {MEDIA: backed_up(DAY)}
    yesterdays = OffSiteBackup(ts=DAY, set_id=scheduled_set(DAY))
    assert due_backup(MEDIA, statuses, 9, yesterdays) is None
    assert due_backup(MEDIA, statuses, 10, yesterdays).followed == []
    assert due_backup(MEDIA, statuses, 0, OffSiteBackup(ts=DAY)) is not None  # an older node names no set

    statuses = {MEDIA: backed_up(2 * DAY + 600_000)}
    assert due_backup(MEDIA, statuses, 20, yesterdays) is None
    late = OffSiteBackup(ts=2 * DAY + 1, set_id=TODAY)  # by its node's clock
    assert due_backup(MEDIA, statuses, 60, late).followed == [late.ts]
    assert due_backup(MEDIA, {MEDIA: replace(statuses[MEDIA], followed=[late.ts])}, 61, late) is None


def test_a_command_takes_known_databases_first_and_repeats_files_after_an_unforeseen_one():
    methods = {MEDIA: "live", "shop/b-sqlite": "paused", DATA: "paused", "shop/z": "live", "wiki/data": "paused"}
    schedule = {"state": {"_cluster": {"volumes": {DATA: {"host": "a", "ts": 1, "exists": True}}}}}
    schedule["state"]["shop"] = {"databases": {"db": "data"}}
    schedule["roles"] = {"shop": {"sandbox": "shop"}}
    nodes = SimpleNamespace(
        transfer=SimpleNamespace(schedule=lambda: Schedule(schedule)),
        back_up=lambda key, set_id: taken(1, volume=key, method=methods[key], set_id=set_id),
    )
    attempts = list(back_up_together(nodes, methods))
    assert [attempt.volume for attempt in attempts] == [DATA, MEDIA, "shop/b-sqlite", "shop/z", MEDIA, "wiki/data"]
    assert len({attempt.snapshot.set_id for attempt in attempts}) == 1


def a_set(hour, name):
    return [taken(hour, set_id=name), taken(hour + 1, volume=MEDIA, method="live", set_id=name)]


def test_a_time_inside_a_set_restores_all_of_it():
    cluster = facts([*a_set(2, "old"), *a_set(10, "new")], {DATA: pin(), MEDIA: pin()})
    for hour, ids in ((9, ["a3", "a2"]), (10, ["a11", "a10"])):
        result = plan(cluster, at=hour * HOUR)
        assert ([step.snapshot.id for step in result.steps], result.hazards) == (ids, [])


def test_a_restore_says_when_it_mixes_sets_and_how_to_get_a_whole_one():
    cluster = facts([*a_set(2, "old"), taken(10, set_id="alone")], {DATA: pin(), MEDIA: pin()})
    [hazard] = plan(cluster).hazards
    assert "not taken together" in hazard and "rows may name files that are missing" in hazard
    assert "`--at 1970-01-01T03:00:00Z`" in hazard
    assert plan(cluster, at=3 * HOUR).hazards == []


def test_a_set_stays_whole_while_any_of_its_volumes_keeps_it():
    snapshots = [*a_set(2, "oldest"), *a_set(5, "whole"), taken(10, set_id="alone")]
    pins = {DATA: pin(), MEDIA: pin()}
    assert expired_in_sets(snapshots, DATA, "own", pins, {"last": 1}) == {"a2"}
    assert expired_in_sets(snapshots, MEDIA, "own", pins, {"last": 1}) == {"a3"}
    assert expired_in_sets(snapshots, DATA, "own", {DATA: pin()}, {"last": 1}) == {"a2", "a5"}


def test_a_backup_that_freezes_a_database_says_for_how_long():
    def describe(method):
        return Attempt(volume=DATA, snapshot=taken(45, method=method)).describe_success()

    assert describe("paused").endswith("(method: paused); this method freezes a running database for up to 10 s")
    assert describe("live") == f"{DATA}: saved as a45 (method: live)"
