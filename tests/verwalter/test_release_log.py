"""The history of releases outlives the schedule's state, a restart and a node's absence."""

import msgspec

from manor.model.schedule_parts import Schedule
from manor.model.views.changes import list_changes
from manor.model.views.listings import describe_roles
from manor.model.views.releases import list_releases
from manor.verwalter.release_log import ReleaseLog

STEP_MS = 86_400_000 // 20


def schedules(count):
    """Each update takes 10 s, and every tenth fails. Like a real state, these forget the past."""
    state = {"version": "v0", "version_ts": 0, "slots": {}}
    for number in range(1, count + 1):
        version, at = f"v{number}", number * STEP_MS
        update = {"id": version, "source": "a", "target": "b", "started_ts": at}
        yield {"state": {"shop": state | {"update": update, "slots": {"b": {"version": version}}}, "_cluster": {}}}
        if number % 10:
            state = state | {"version": version, "version_ts": at + 10_000}
        else:
            state = state | {"failed": {version: {"ts": at + 10_000, "reason": "it crashed"}}}
        yield {"state": {"shop": state}}


def test_two_weeks_of_releases(tmp_path):
    present, absent = ReleaseLog(tmp_path / "present"), ReleaseLog(tmp_path / "absent")
    for number, schedule in enumerate(schedules(281)):
        present.record(schedule)
        if not 10 < number < 100:
            absent.record(schedule)
    assert absent.digest() != present.digest()
    with (tmp_path / "absent").open("ab") as file:
        file.write(b'\n["shop",{"at":')
    absent.add(present.entries())
    restarted = ReleaseLog(tmp_path / "absent")
    assert restarted.digest() == present.digest()

    metadata = {f"v{number}": {"daemons": {"web": {"image": f"web.{number}"}}} for number in range(282)}
    role = describe_roles(Schedule({"roles": {"shop": {"version": "v281"}}}), {}, ())["shop"]
    listed = list_releases(role, None, dict.fromkeys(metadata), restarted.events("shop"), metadata)
    v9, v10, v11 = listed[::-1][9:12]
    assert (v9.result, v10.result, v10.reason) == ("replaced", "failed", "it crashed")
    assert [msgspec.structs.astuple(period) for period in (*v9.periods, *v10.periods, *listed[0].periods)] == [
        (9 * STEP_MS, 11 * STEP_MS + 10_000),
        (10 * STEP_MS, 10 * STEP_MS + 10_000),
        (281 * STEP_MS, None),
    ]
    assert (v11.follows, list(map(str, v11.changes))) == ("v9", ["updated web"])


def test_what_a_failing_disk_refused_is_written_later(tmp_path):
    log = ReleaseLog(tmp_path / "missing/log")
    *early, last = schedules(3)
    for schedule in early:
        log.record(schedule)
    (tmp_path / "missing").mkdir()
    log.record(last)
    assert len(ReleaseLog(tmp_path / "missing/log").events("shop")) == 7


def test_changes_name_services_and_no_values():
    old = {"daemons": {"db": {"image": "db.1", "source": {"image": "redis:7"}}, "web": {}, "old": {}}}
    new = {
        "daemons": {"db": {"image": "db.2", "source": {"image": "redis:8"}}, "web": {}},
        "commands": {"migrate": {}},
        "role": {"daemons": {"web": {"instances": "3", "variables": {"key": "secret"}}}},
    }
    assert list(map(str, list_changes(old, new))) == [
        "updated db (redis:7 to redis:8)",
        "removed old",
        "scaled web (1 to 3)",
        "reconfigured web (variables)",
        "added migrate",
    ]
    assert list_changes(7, {"daemons": []}) == []
