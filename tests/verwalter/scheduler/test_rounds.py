"""Events that occur while the leader's scheduling round is running."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from manor.model.reports import NodeReport, Sandbox
from manor.model.schedule import Envelope
from manor.verwalter.election.node import Node
from manor.verwalter.scheduler.engines import Result, Sources
from manor.verwalter.scheduler.history import History
from manor.verwalter.scheduler.metrics import Metrics
from manor.verwalter.scheduler.rounds import Rounds, RoundTimes, _metrics_pause_s, active_directory
from manor.verwalter.settings import History as HistorySettings
from tests.verwalter.election.scenario import Event, Scenario
from tests.verwalter.election.simulation import Machine, World
from tests.waiting import wait_until


class Scheduler:
    """In the place of a `Runner`. Each run gives another schedule, and something may happen meanwhile."""

    loaded, hash, sources = None, "made-up", Sources(directory="made-up", files={})

    def __init__(self, meanwhile: dict[int, Callable[[], None]]) -> None:
        self.inputs: list[dict[str, Any]] = []
        self._meanwhile = meanwhile

    async def run(self, document: msgspec.Raw) -> Result:
        self.inputs.append(msgspec.json.decode(document))
        self._meanwhile.get(len(self.inputs), lambda: None)()
        return Result(schedule={"run": len(self.inputs), "facts": []})

    async def run_later(self, _document: msgspec.Raw) -> Result:
        return Result(schedule={"run": len(self.inputs), "facts": []})


def leader(nodes: int = 1) -> Machine:
    world = World(nodes, 1, Scenario())
    world.clock.run_until(20)
    return world.leaders()[0]


def rounds_of(node: Node, scheduler: Scheduler, directory: Path) -> Rounds:
    metrics = type("Metrics", (), {"values": lambda *_: {}, "errors": lambda *_: {}})()
    rounds = Rounds(node, metrics, History(directory, HistorySettings()), directory)
    rounds.runner = scheduler  # type: ignore[assignment]
    return rounds


async def run_rounds(rounds: Rounds, scheduler: Scheduler, number: int) -> None:
    rounds.begin(())
    running = asyncio.create_task(rounds.run())
    async with asyncio.timeout(60):
        while len(scheduler.inputs) < number:
            rounds.wake("test")
            await asyncio.sleep(0.01)
    running.cancel()


def test_what_is_restored_while_a_round_runs_is_the_parent_of_the_next(tmp_path: Path) -> None:
    """It used to be forgotten when that round ended."""
    node = leader().node

    def first() -> Envelope:
        return next(one for one in node.transport.shelf if one.data.get("run") == 1)

    def restore() -> None:
        rounds.restore(first())

    scheduler = Scheduler({2: restore, 3: restore})
    rounds = rounds_of(node, scheduler, tmp_path)
    asyncio.run(run_rounds(rounds, scheduler, 5))
    parents = [[(one["hash"], one.get("restored", False)) for one in run["parent_info"]] for run in scheduler.inputs]
    assert parents[2] == parents[3] == [(first().hash, True)]
    assert [restored for _, restored in parents[4]] == [False]


def test_a_leader_whose_disk_takes_no_schedule_for_a_minute_makes_room(tmp_path: Path) -> None:
    """It used to lead on as long as its scheduler worked."""
    old = leader(nodes=3)
    clock = old.world.clock

    def wait() -> None:
        clock.run_until(clock.now + 61)

    old.world._happen(Event(at=clock.now, full={"n1": 3600.0, "n2": 3600.0, "n3": 3600.0}))
    scheduler = Scheduler({2: wait})
    asyncio.run(run_rounds(rounds_of(old.node, scheduler, tmp_path), scheduler, 3))
    assert old.leads
    clock.run_until(clock.now + 2)
    assert not old.leads


def test_a_full_disk_is_reported_with_a_path(tmp_path):
    node, scheduler = leader().node, Scheduler({})
    rounds = rounds_of(node, scheduler, tmp_path)
    rounds.history.add = lambda *_: Path("/dev/full").write_bytes(b"x")
    asyncio.run(run_rounds(rounds, scheduler, 2))
    assert f"{tmp_path}: No space left on device" in node.errors.document()["disk"]


def test_a_schedule_that_is_nested_too_deeply_fails_only_its_round(tmp_path):
    class Nesting(Scheduler):
        async def run(self, document):
            result = await super().run(document)
            if len(self.inputs) == 1:
                result.schedule["deep"] = functools.reduce(lambda inner, _: [inner], range(100_000), [])
            return result

    node, errors = leader().node, []
    scheduler = Nesting({2: lambda: errors.append(node.errors.document()["scheduler"])})
    asyncio.run(run_rounds(rounds_of(node, scheduler, tmp_path), scheduler, 3))
    assert "while serializing an object" in errors[0]
    assert node.transport.owned.data["run"] >= 2


def test_rounds_may_burst_but_take_a_third_of_the_time_in_the_long_run():
    times, now, starts = RoundTimes({}), 0.0, []
    for _ in range(100):
        times.wake("report", now)
        starts.append(times.next_at())
        times.starts(starts[-1])
        times.ended(starts[-1], now := starts[-1] + 0.25, ok=True)
    assert starts[:3] == [0, 0.25, 0.5]
    assert starts[-1] - starts[-2] == 0.75


def test_an_action_cuts_the_pause_after_a_slow_round_short():
    times = RoundTimes({})
    times.ended(0.0, 10.0, ok=True)
    times.wake("metrics", 11.0)
    assert times.next_at() == 28.0
    times.wake("action", 12.0)
    assert times.next_at() == 14.0
    times.starts(14.0)
    times.ended(14.0, 15.0, ok=True)
    times.wake("report", 15.0)
    assert times.next_at() == 17.0  # or a series of actions would postpone all other rounds


@pytest.mark.parametrize(
    ("engine", "state", "counts"),
    [
        ("roles", {"shop": {"version": "v1"}}, False),
        ("roles", {"shop": {"runs": {"migrate-1": {}}}}, True),
        ("roles", {"_cluster": {"volumes": {"shop/data": {"host": "a", "ts": 1}}}}, True),
        ("roles", {"_cluster": {"volume_operations": {"1": {}}}}, True),
        ("lua", {}, True),
    ],
)
def test_a_report_gets_a_round_as_soon_as_the_scheduler_can_use_it(tmp_path, monkeypatch, engine, state, counts):
    async def run(_document):
        scheduler.inputs.append(None)
        return Result(schedule={"state": state})

    def delay_after(**fields):
        delays.clear()
        rounds.reports.put(NodeReport(id="1", hostname="a", at=0, **fields), 0)
        rounds.wake_for_report()
        return delays[0] if delays else None

    scheduler, delays = Scheduler({}), []
    scheduler.run, scheduler.loaded = run, SimpleNamespace(engine=engine)
    rounds = rounds_of(leader().node, scheduler, tmp_path)
    asyncio.run(run_rounds(rounds, scheduler, 2))
    monkeypatch.setattr(rounds, "wake", lambda _reason, after_s=0: delays.append(after_s))
    assert delay_after() == 0
    assert delay_after(schedule="stored") == (0 if counts else None)
    assert delay_after(sandboxes={"shop": Sandbox(images={"web.1": None})}) == 0.1
    assert delay_after(reboot_pending=True) == 0


def test_slow_queries_are_repeated_less_often():
    assert [_metrics_pause_s(1.0, took_s) for took_s in (0.0, 0.25, 1.0, 10.0)] == [1.0, 0.75, 2.0, 5.0]


def test_a_load_that_timed_out_is_retried(tmp_path, monkeypatch):
    (tmp_path / "scheduler/v1").mkdir(parents=True)
    (tmp_path / "scheduler/v1/main.py").write_text("def scheduler(input): return {}")
    monkeypatch.setattr("manor.verwalter.scheduler.rounds.LOAD_RETRY_S", 0.0)
    rounds = rounds_of(leader().node, None, tmp_path)

    async def main():
        with monkeypatch.context() as patch:
            patch.setattr("manor.verwalter.scheduler.runner.LOAD_WITHIN_S", 0.0)
            await rounds.load()
        assert "exceeded its limit" in rounds.node.errors["scheduler_load"]
        retrying = asyncio.create_task(rounds.retry_loads())
        await asyncio.to_thread(wait_until, lambda: rounds.runner, "the scheduler is loaded")
        retrying.cancel()
        await rounds.close()

    asyncio.run(main())
    assert "scheduler_load" not in rounds.node.errors


def test_a_query_that_fails_after_the_leadership_ended_leaves_no_error(tmp_path):
    rounds = rounds_of(leader().node, Scheduler({}), tmp_path)

    async def ask(*_):
        rounds.end()

    async def run():
        rounds.begin(())
        rounds.leadership.queries = {"load": "up"}
        asking = asyncio.create_task(rounds.ask_metrics())
        await asyncio.sleep(0)
        asking.cancel()

    rounds.metrics.ask, rounds.metrics.errors = ask, lambda: {"load": "timed out"}
    asyncio.run(run())
    assert rounds.leadership is None
    assert "metrics" not in rounds.node.errors


def test_a_result_is_forgotten_while_the_scheduler_has_no_queries(tmp_path, monkeypatch):
    """A rollback soon after a failed update has the same health query, and must not get that update's failures."""
    rounds = rounds_of(leader().node, Scheduler({}), tmp_path)
    rounds.metrics = Metrics(cantal=None)
    queries = {"site.health": "failures"}

    async def query(_text):
        return [{"labels": {}, "value": 5.0}], "no answer from beta"

    def results():
        return rounds.metrics.values(0.0, queries)  # at this time, nothing has expired

    async def run():
        rounds.begin(())
        rounds.leadership.queries = queries
        asking = asyncio.create_task(rounds.ask_metrics())
        await asyncio.to_thread(wait_until, lambda: "metrics" in rounds.node.errors)
        assert results() == {"site.health": [{"labels": {}, "value": 5.0}]}
        rounds.leadership.queries = {}
        await asyncio.to_thread(wait_until, lambda: "metrics" not in rounds.node.errors)
        assert results() == {}
        asking.cancel()

    monkeypatch.setattr(Metrics, "_query", staticmethod(query))
    asyncio.run(run())
    assert rounds.metrics.errors() == {}


@pytest.mark.parametrize(
    ("present", "active", "shadows", "chosen"),
    [
        ("v1 v2", None, "", "v1"),
        ("v9 v10", None, "", "v10"),
        ("v9 v10", None, "v10", "v9"),
        ("v2", None, "v2", None),
        ("v1", None, "v1", "v1"),
        ("v1 v2", "v2", "v2", "v2"),
    ],
)
def test_a_shadow_other_than_v1_schedules_only_if_it_is_named_as_active(tmp_path, present, active, shadows, chosen):
    for name in present.split():
        (tmp_path / "scheduler" / name).mkdir(parents=True)
    assert active_directory(tmp_path, active, shadows.split()) == (chosen and tmp_path / "scheduler" / chosen)
