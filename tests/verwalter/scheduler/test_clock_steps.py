"""The built-in scheduler on a leader whose clock steps."""

import itertools
import random
import re
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from manor.data.backup.snapshots import STORED, StoredBackup
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.model.reports import Reports
from manor.model.role_state import Parent, merge_role
from manor.model.schedule import ANCESTORS_MAX, Envelope, ancestors_of, true_parents
from manor.model.schedule_parts import Schedule
from manor.model.views.announcements import list_announcements
from manor.model.volumes.merge import cap_start_times
from manor.model.volumes.pin import Arrival, VolumeLock, VolumePin
from manor.model.volumes.transitions import Event, begin_generation
from manor.verwalter.release_log import ReleaseLog
from manor.verwalter.scheduler.clock_steps import on_present_clock
from tests.verwalter.scheduler.inputs import input_of
from tests.verwalter.scheduler.simulated_cluster import CLUSTER, after, changes, release, settle, simulate, site
from tests.verwalter.scheduler.test_releases import DECLARATION, deploy
from tests.verwalter.scheduler.test_releases import disks as disks
from tests.verwalter.scheduler.test_releases import play as play

MINUTE, HOUR, MONTH = 60_000, 3_600_000, 30 * 86_400_000
NOW = 1_800_000_000_000
EVENTS = """
- {at: 60s, version: {role: site, name: v2, like: v1}}
- {at: 6m, version: {role: site, name: v3, like: v1, broken: true}}
- {at: 20m, action: {role: _cluster, action: maintenance_node, node: n2, until: 3m}}
- {at: 25m, kill: n3}
- {at: 27m, back: n3}
"""


class LeaderClock:
    """Runs a simulation by a clock that is `ahead_ms` ahead, and passes the parents on as the daemon does."""

    def __init__(self, play):
        self.ahead_ms = 0
        self.is_observed = True  # otherwise the daemon was stopped during the step
        self._play, self._input, self._next = play, play._input, play._next
        self._last_now = self._last_ahead_ms = 0
        play._input, play._next = self._make_input, self._next_round

    def _make_input(self):
        document = self._input()
        now = document["now"] = self._play.now + self.ahead_ms
        reports = Reports()
        reports.latest = {host: node.report for host, node in input_of(document).nodes.items()}
        reports.move_times(self.ahead_ms)
        for host, report in msgspec.to_builtins(reports.latest).items():
            document["nodes"][host]["report"] = report
        if document["parents"]:
            known = envelope(document["parents"][0], self._last_now)
            step_ms = self.ahead_ms - self._last_ahead_ms if self.is_observed else 0
            (parent,) = on_present_clock([known], known, step_ms, now, has_role_state=True)
            document["parents"] = [parent.data]
        self._last_now, self._last_ahead_ms = now, self.ahead_ms
        return document

    def _next_round(self, outcome):
        return self._next(replace(outcome, next_run=outcome.next_run - self._last_ahead_ms))


def envelope(data, timestamp, epoch=1, **fields):
    return Envelope(hash=f"{timestamp:064x}", timestamp=timestamp, origin="n1", epoch=epoch, data=data, **fields)


def decisions(tmp_path, seed):
    """Play updates, a rollback, maintenance and a node's death. With a seed, the clock steps every few rounds."""
    play = simulate(
        site(4, update="{steps: [{run: migrate}, {share: 25%, hold: 1m}]}", role="version: latest"), CLUSTER, EVENTS
    )
    clock, log, rng = LeaderClock(play), ReleaseLog(tmp_path / str(seed)), random.Random(seed)
    found = []
    for round in play.rounds(35):
        found += [(round.at_ms, re.sub("migrate on n.", "migrate", line)) for line in round.outcome.changes]
        log.record(round.outcome.data)
        if seed and rng.random() < 0.3:
            clock.ahead_ms = rng.choice((0, 0, MONTH, -MONTH, 30 * MINUTE, -20_000))
    events = log.events("site")
    announced = [entry.message for entry in list_announcements("site", events, None)]
    return found, [event.key for event in events], announced


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_steps_change_no_decision_nor_its_moment_nor_the_history_of_releases(tmp_path, seed):
    expected = decisions(tmp_path, 0)
    assert [kind for _, _, kind, _ in expected[1] if kind != "judged"][:5] == [
        "current", "started", "current", "started", "failed"
    ]  # fmt: skip
    assert decisions(tmp_path, seed) == expected


def test_an_update_goes_on_after_a_correction_that_no_daemon_has_seen():
    play = simulate(site(4, update="{steps: [{share: 25%, hold: 1m}]}", role="version: latest"))
    clock = LeaderClock(play)
    clock.is_observed = False
    settle(play)
    clock.ahead_ms = MONTH
    release(play, "v2")
    assert "update" in after(play, 0.5).outcome.data["roles"]["site"]
    clock.ahead_ms = 0
    assert after(play, 3).outcome.data["roles"]["site"]["version"] == "v2"


def scheduled(schedule):
    play = simulate(site(1).replace("migrate: {}", f"migrate: {{schedule: '{schedule}'}}"))
    clock = LeaderClock(play)
    settle(play)
    return play, clock


def count_runs(play, minutes):
    return sum("run migrate" in line for line in changes(play.rounds(minutes)))


@pytest.mark.parametrize("is_observed", [True, False])
@pytest.mark.parametrize("ahead_ms", [MONTH, -MONTH, 30 * MINUTE, -30 * MINUTE])
def test_a_cron_job_neither_catches_up_nor_falls_silent(ahead_ms, is_observed):
    play, clock = scheduled("* * * * *")
    clock.ahead_ms, clock.is_observed = ahead_ms, is_observed
    assert count_runs(play, 0.3) <= 1
    clock.ahead_ms = 0
    assert count_runs(play, 5) in (5, 6)


@pytest.mark.parametrize("ahead_ms", [MONTH + 20 * MINUTE, -MONTH - 20 * MINUTE, -30_000, -3 * MINUTE])
def test_a_cron_job_does_not_run_again_for_the_same_time(ahead_ms):
    play, clock = scheduled("@hourly")
    assert count_runs(play, 1 + (HOUR - play.now % HOUR) / MINUTE) == 1
    clock.ahead_ms = ahead_ms
    during = count_runs(play, 4)
    clock.ahead_ms = 0
    assert (during, count_runs(play, 30), count_runs(play, 30)) == (0, 0, 1)


def cluster_data(pin):
    return {"state": {"_cluster": {"volumes": {"site/data": msgspec.to_builtins(pin)}}}}


def test_a_lease_moves_with_the_clock_and_a_generation_does_not():
    lock = VolumeLock(id="save", reason="a save", until_ts=NOW + MINUTE)
    known = envelope(cluster_data(VolumePin(host="n1", ts=NOW, created_ts=NOW, lock=lock)), NOW)
    (moved,) = on_present_clock([known], known, MONTH, NOW + MONTH, has_role_state=True)
    pin = Schedule(moved.data).pins["site/data"]
    assert (pin.generation, pin.created_ts) == (NOW, NOW)
    assert (pin.began_at, pin.lock.until_ts) == (NOW + MONTH, NOW + MONTH + MINUTE)
    (custom,) = on_present_clock([known], known, MONTH, NOW + MONTH, has_role_state=False)
    assert custom.data == known.data


def test_an_arrival_is_dated_by_the_start_of_its_generation():
    ahead = VolumePin(host="b", ts=9000, began_ts=1000, arrivals=[Arrival(host="b", generation=9000)])
    assert [ahead.has_arrived_since(ts) for ts in (1000, 1001)] == [True, False]
    behind = msgspec.structs.replace(ahead, began_ts=20_000)
    assert [behind.has_arrived_since(ts) for ts in (20_000, 20_001)] == [True, False]
    assert not VolumePin(host="b", ts=9000).has_arrived_since(0)


def test_a_generation_that_is_ahead_of_the_clock_has_its_own_start():
    pins = {"site/data": begin_generation(VolumePin(host="n1", ts=NOW + MONTH, began_ts=5), Event.MOVED, "n2", NOW)}
    cap_start_times(pins, NOW)
    assert (pins["site/data"].generation, pins["site/data"].began_at) == (NOW + MONTH + 1, NOW)


@pytest.mark.parametrize("is_observed", [True, False])
def test_a_deposed_leaders_schedule_from_the_future_undoes_no_deployment(is_observed):
    def running(version, since):
        return {"state": {"site": {"version": version, "version_ts": since, "slots": {}}}}

    common = envelope(running("v1", NOW - 1000), NOW)
    (moved,) = on_present_clock([common], common, MONTH if is_observed else 0, NOW + MONTH, has_role_state=True)
    stale = envelope(moved.data, NOW + MONTH)
    current = envelope(running("v2", NOW + MINUTE), NOW + MINUTE, epoch=2)
    for known in (stale, current):
        parents = on_present_clock([stale, current], known, 0, NOW + HOUR, has_role_state=True)
        read = [Parent(parent.hash, parent.timestamp, parent.data, parent.epoch < 2) for parent in parents]
        assert merge_role("site", read, {}).version == "v2"


def test_schedules_from_the_future_hide_no_later_one():
    times = [*range(NOW + MONTH, NOW + MONTH + 2 * ANCESTORS_MAX), NOW, NOW + 1]
    line = list(
        itertools.accumulate(
            times[1:],
            lambda parent, at: envelope({}, at, ancestors=ancestors_of([parent])),
            initial=envelope({}, times[0]),
        )
    )
    assert true_parents(line[-2], [line[-1]])[0] == (line[-1],)
    of_next_leader = envelope({}, NOW + 5, epoch=2)
    assert of_next_leader in true_parents(line[-3], [of_next_leader])[0]


@pytest.mark.parametrize("ahead_ms", [MONTH, -MONTH])
def test_stored_backups_go_on_and_the_last_one_is_the_newest(play, monkeypatch, ahead_ms):
    clock = LeaderClock(play)
    deploy(play, "v1", DECLARATION | {"backups": {"data": {"schedule": "every 1m", "command": ["dump"]}}})
    settle(play)
    made = {}
    for clock.ahead_ms in (0, ahead_ms, 0):
        before = len(made)
        for round in play.rounds(2.5):
            for job in itertools.chain.from_iterable(round.outcome.data["jobs"].values()):
                made.setdefault(job["backup"]["file"], play.now // 1000 * 1000)
        assert len(made) - before in (2, 3)

    files = [
        StoredBackup(id=name, time=1, volume="site/data", node="n2", cluster="", method=STORED) for name in sorted(made)
    ]
    nodes = BackupNodes(SimpleNamespace(schedule=lambda: Schedule(play.schedule)))
    monkeypatch.setattr(BackupNodes, "inventory", lambda _: SimpleNamespace(volumes={}, live_nodes={"n2"}))
    monkeypatch.setattr(BackupNodes, "call", lambda *_: SimpleNamespace(snapshots=files))
    assert {file.id: file.time for file in nodes.list_stored(None)} == made
