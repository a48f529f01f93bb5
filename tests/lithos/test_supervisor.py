"""Unit tests of the supervisor's state machine, without processes."""

from __future__ import annotations

import itertools
import signal
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manor.host.lithos_files.container import Hook, HttpProbe, Probe, TcpPort
from manor.host.lithos_files.state import Drain, Ending, InstanceStatus, Life, Record, finished, parse_ending, read_life
from manor.lithos import events as e
from manor.lithos.slots import TRANSITIONS, Phase, Step, counts_as_failure
from manor.lithos.supervisor import HOLD_WITHIN_S, MISSING_AWAITED_S, REMOVALS_MAX, SLOW_START_S, Supervisor
from manor.lithos.transitions.starting import REFUSED_AGAIN_S
from manor.lithos.validation.results import Address, Broken, DesiredState, Instance
from tests.lithos.desired_state import entry, instance, wanted

KILLED = Ending(signal=signal.SIGKILL)
TERMED = Ending(signal=signal.SIGTERM)
NOTIFY = Probe(notify="systemd", deadline=10.0)
HOOK = Hook(exec=("/bin/hook",))


class World:
    """A supervisor, its clock, and what it asked for: what it asks for works, unless a test says otherwise."""

    def __init__(self, aims: DesiredState, *, starts_at_once: int = 8, now: float = 100.0, **options: Any) -> None:
        self.now = now
        self.core = Supervisor(aims, now=now, boot_id="boot", starts_at_once=starts_at_once, **options)
        self.actions: list[e.Action] = []
        self._pids = 1000

    def tick(self, seconds: float = 0.0) -> list[e.Action]:
        """Let time pass, doing what the core asks for when it asks for it; all actions of that time."""
        until, seen = self.now + seconds, len(self.actions)
        self.actions += self.core.tick(self.now)
        while (moment := self.core.next_tick_at()) is not None and moment <= until:
            self.now = max(self.now + 0.001, moment)
            self.actions += self.core.tick(self.now)
        self.now = max(self.now, until)  # without a tick: on a quiet host none comes that was not asked for
        return self.actions[seen:]

    def tell(self, event: e.Event) -> list[e.Action]:
        actions = self.core.receive(event, self.now)
        self.actions += actions
        return actions

    def launch(self, *names: str) -> None:
        """These have started, of those that were asked for."""
        asked = {str(one.instance.name): one for one in self.actions if isinstance(one, e.Launch)}
        for name in names or asked:
            self._pids += 10
            record = msgspec.structs.replace(asked[name].record, init_pid=self._pids, main_pid=self._pids + 1)
            self.tell(e.Launched(record))
        self.actions = [one for one in self.actions if not isinstance(one, e.Launch)]

    def end(self, name: str, ending: Ending, *, at: float | None = None) -> list[e.Action]:
        """It ends, and what it has left is removed."""
        container = self.id(name)
        actions = self.tell(e.Ended(container, Life(1, 1, ending, self.now if at is None else at)))
        self.tell(e.Removed(container))
        return actions

    def id(self, name: str = "shop/web.0") -> str:
        return self.record(name).id

    def states(self) -> dict[str, str]:
        return {one.name: one.state for one in self.core.statuses()}

    def status(self) -> InstanceStatus:
        (found,) = self.core.statuses()
        return found

    def record(self, name: str = "shop/web.0") -> Record:
        found = self.core._slots[name].record
        assert found is not None
        return found


def running(*instances: Instance, **options: Any) -> World:
    world = World(wanted(*instances), **options)
    world.tick()
    world.launch()
    world.actions.clear()
    return world


def launches(actions: Iterable[e.Action]) -> list[str]:
    return [str(one.instance.name) for one in actions if isinstance(one, e.Launch)]


def signals(actions: Iterable[e.Action]) -> list[int]:
    return [one.number for one in actions if isinstance(one, e.SendSignal)]


def signalled(actions: Iterable[e.Action]) -> list[str]:
    return [one.id.rpartition("+")[0] for one in actions if isinstance(one, e.SendSignal)]


def counts(actions: Iterable[e.Action]) -> dict[str, int]:
    return {one.counter: one.by for one in actions if isinstance(one, e.Count)}


def test_what_is_wanted_is_started_in_order_of_names_and_some_at_once() -> None:
    names = [f"shop/web.{index}" for index in (10, 2, 1, 0)]
    world = World(wanted(*map(instance, names)), starts_at_once=2)
    assert launches(world.tick()) == ["shop/web.0", "shop/web.1"]
    assert launches(world.tick()) == []
    world.launch("shop/web.0")
    assert launches(world.tick()) == ["shop/web.2"]
    assert world.states()["shop/web.0"] == "ready"
    assert world.states()["shop/web.10"] == "waiting"


def test_starts_that_hang_keep_their_places_for_a_moment_only() -> None:
    world = World(wanted(*(instance(f"shop/web.{index}") for index in range(4))), starts_at_once=2)
    assert launches(world.tick(SLOW_START_S - 0.1)) == ["shop/web.0", "shop/web.1"]
    assert launches(world.tick(0.2)) == ["shop/web.2", "shop/web.3"]


def test_those_that_end_at_once_do_not_take_every_turn() -> None:
    hasty = [instance(f"a/hasty.{index}", restart_timeout=0.0) for index in range(3)]
    world = World(wanted(*hasty, instance("shop/web.0")), starts_at_once=1)
    started: list[str] = []
    for _ in range(5):
        (name,) = launches(world.tick(0.01))
        started.append(name)
        world.launch(name)
        if name != "shop/web.0":
            world.end(name, KILLED)
    assert "shop/web.0" in started


def test_what_dies_is_started_again_not_before_its_restart_timeout() -> None:
    world = running(instance(restart_timeout=3.0))
    world.tick(1.0)
    assert counts(world.end("shop/web.0", KILLED)) == {"deaths": 1, "failures": 1}
    assert world.states() == {"shop/web.0": "waiting"}
    assert launches(world.tick(1.9)) == []
    assert launches(world.tick(0.2)) == ["shop/web.0"]
    world.launch()
    assert world.status().restarts == 1
    assert "SIGKILL" in str(world.status().error), "why it was restarted stays to be seen"


def test_what_ran_long_enough_is_started_again_before_its_rest_is_removed() -> None:
    world = running(instance(restart_timeout=0.0))
    for number in range(REMOVALS_MAX):
        world.tick(1.0)
        actions = world.tell(e.Ended(world.id(), Life(1, 1, Ending(code=0), world.now)))
        assert [one.retired for one in actions if isinstance(one, e.Remove)] == [False]
        if number < REMOVALS_MAX - 1:
            assert launches(world.tick()) == ["shop/web.0"]
            world.launch()
    assert launches(world.tick(3600.0)) == [], "its rests pile up"
    world.tell(e.Removed(next(one.record.id for one in world.actions if isinstance(one, e.Remove))))
    assert launches(world.tick()) == ["shop/web.0"]


def test_a_refused_start_is_tried_again_and_counts_as_a_failure_only() -> None:
    world = World(wanted(instance(restart_timeout=2.0)))
    world.tick()
    actions = world.tell(e.NotLaunched(world.id(), "no such volume", refused=True))
    assert counts(actions) == {"failures": 1}
    assert (world.status().state, world.status().error) == ("waiting", "no such volume")
    world.actions.clear()
    assert launches(world.tick(1.9)) == []
    assert launches(world.tick(0.2)) == ["shop/web.0"]
    actions = world.tell(e.NotLaunched(world.id(), "bwrap failed", refused=False))
    assert counts(actions) == {"starts": 1, "deaths": 1, "failures": 1}


def test_failed_starts_are_counted_until_one_succeeds_or_only_has_to_wait() -> None:
    world = World(wanted(instance()))
    seen = []
    for refused, is_delayed in ((True, False), (False, False), (True, True), (True, False)):
        world.tick(2)
        failed = world.id()
        world.tell(e.NotLaunched(failed, "no", refused=refused, is_delayed=is_delayed))
        world.tell(e.Removed(failed))
        seen.append(world.status().failed_starts or 0)
    assert seen == [1, 2, 0, 1]
    launch = [action for action in world.tick(2) if isinstance(action, e.Launch)][-1]
    world.tell(e.Launched(launch.record))
    assert not world.status().failed_starts


def test_what_is_refused_is_not_tried_without_pause() -> None:
    world = World(wanted(instance(restart_timeout=0.0)))
    world.tick()
    world.tell(e.NotLaunched(world.id(), "no such volume", refused=True))
    world.actions.clear()
    assert launches(world.tick(REFUSED_AGAIN_S - 0.1)) == []
    assert launches(world.tick(0.2)) == ["shop/web.0"]


def test_a_stop_is_one_term_then_a_kill() -> None:
    world = running(instance(kill_timeout=5.0))
    actions = world.tell(e.StopAll())
    assert signals(actions) == [signal.SIGTERM]
    written = [one.record for one in actions if isinstance(one, e.WriteRecord)]
    assert written[-1].term_sent_at == world.now and written[-1].kill_at == world.now + 5.0
    world.tell(e.StopAll())
    assert signals(world.tick(4.9)) == []
    assert signals(world.tick(0.2)) == [signal.SIGKILL]
    assert counts(world.end("shop/web.0", KILLED)) == {"deaths": 1, "failures": 1}
    world.tick()
    assert world.core.finished


def test_a_stop_waits_for_a_start_under_way_and_gives_it_its_whole_time() -> None:
    world = World(wanted(instance(kill_timeout=60.0)))
    world.tick()
    world.tell(e.Hold())
    world.tell(e.StopAll())
    world.tick(30.0)
    assert not world.core.finished and not world.core.may_leave(world.now)
    world.launch()
    assert world.states() == {"shop/web.0": "stopping"}
    assert world.record().kill_at == world.now + 60.0
    world.end("shop/web.0", TERMED)
    world.tick()
    assert world.core.finished


def test_nothing_is_started_while_the_master_is_about_to_execute_itself() -> None:
    world = running(instance(restart_timeout=0.0), instance("shop/slow.0"))
    world.end("shop/slow.0", KILLED)
    assert launches(world.tick(1.0)) == ["shop/slow.0"]
    world.tell(e.Hold())
    world.end("shop/web.0", KILLED)
    assert launches(world.tick(1.0)) == []
    assert not world.core.may_leave(world.now)
    world.tick(HOLD_WITHIN_S)
    assert world.core.may_leave(world.now), "a start that takes too long is left to the next life"


def test_a_delay_before_the_stop_is_seen_at_once() -> None:
    world = running(instance(pre_stop_delay=2.0))
    assert signals(world.tell(e.StopAll())) == []
    assert world.states() == {"shop/web.0": "stopping"}
    assert signals(world.tick(1.9)) == []
    assert signals(world.tick(0.2)) == [signal.SIGTERM]


# --- one path for every container -------------------------------------------------------------------------------------


def living(of: Instance, **fields: Any) -> Record:
    record = Record(
        name=str(of.name),
        owner="master",
        config=of.config,
        id=of.name.container_id(0.0),
        state="running",
        boot_id="boot",
        init_pid=7,
        started_at=50.0,
        process_started_at=50.0,
        ready_at=51.0,
        restart_min=53.0,
    )
    return msgspec.structs.replace(record, **fields)


def adopted(aims: DesiredState, record: Record) -> tuple[World, list[e.Action]]:
    world = World(aims)
    return world, [*world.tell(e.Found(record)), *world.tick()]


def test_a_container_with_the_wanted_config_is_kept_as_it_is() -> None:
    web = instance()
    world, actions = adopted(wanted(web), living(web))
    assert signals(actions) == [] and launches(actions) == []
    assert (world.status().state, world.status().since) == ("ready", 51_000)


def test_a_container_with_another_config_is_replaced_without_a_pause() -> None:
    old, new = instance(of=entry(image="old")), instance(of=entry(image="new"), restart_timeout=30.0)
    world, actions = adopted(wanted(new), living(old, restart_min=90.0))
    assert signals(actions) == [signal.SIGTERM]
    assert 'Upgrading "shop/web.0"' in [one.text for one in actions if isinstance(one, e.Log)]
    assert counts(world.end("shop/web.0", TERMED)) == {"deaths": 1}
    assert launches(world.tick()) == ["shop/web.0"]
    world.launch()
    assert (world.status().image, world.status().restarts) == ("new", 0)


def test_a_container_nobody_wants_is_retired() -> None:
    world, actions = adopted(wanted(), living(instance()))
    assert signals(actions) == [signal.SIGTERM]
    assert world.core.retired == 1
    ended = world.end("shop/web.0", TERMED)
    assert [one.retired for one in ended if isinstance(one, e.Remove)] == [True]
    world.tick()
    assert world.states() == {}


def test_a_container_that_died_without_a_master_is_told_counted_and_throttled_like_any_other() -> None:
    web = instance(restart_timeout=60.0)
    world = World(wanted(web))
    world.tell(e.Found(living(web, restart_min=110.0)))
    actions = world.end("shop/web.0", Ending(code=3), at=80.0)
    assert counts(actions) == {"deaths": 1, "failures": 1, "crashes": 1}
    texts = [one.text for one in actions if isinstance(one, e.WriteOutput)]
    assert texts == ['Process "shop/web.0" exited with code 3, uptime 30s']
    assert launches(world.tick(9.9)) == []
    assert launches(world.tick(0.2)) == ["shop/web.0"]


def test_a_start_that_lost_its_master_has_failed() -> None:
    web = instance()
    world = World(wanted(web))
    world.tell(e.Found(living(web, state="starting", init_pid=None, ready_at=None)))
    assert launches(world.tick()) == [], "it may still run"
    actions = world.tell(e.NotLaunched(living(web).id, "its master died", refused=False))
    assert counts(actions) == {"starts": 1, "deaths": 1, "failures": 1}
    assert launches(world.tick()) == ["shop/web.0"]


@pytest.mark.parametrize("heard", [True, False])
def test_who_may_have_said_ready_to_nobody_is_not_stopped_for_it(heard: bool) -> None:
    web = instance(readiness=NOTIFY)
    world = World(wanted(web))
    world.tell(e.Found(living(web, ready_at=None, process_started_at=95.0), heard=heard))
    assert world.states() == {"shop/web.0": "starting"}
    assert signals(world.tick(6.0)) == ([signal.SIGTERM] if heard else [])
    assert world.states() == {"shop/web.0": "stopping" if heard else "ready"}
    if not heard:
        world.end("shop/web.0", KILLED)
        world.tick()
        world.launch()
        assert signals(world.tick(NOTIFY.deadline)) == [signal.SIGTERM], "the next one is heard"


def test_a_reload_does_not_forget_that_a_notification_may_have_been_missed() -> None:
    web = instance(readiness=NOTIFY)
    record = living(web, ready_at=None, process_started_at=95.0)
    for heard in (False, True):  # a new master after a crash, then its reload
        world = World(wanted(web))
        for action in world.tell(e.Found(record, heard=heard)):
            record = action.record if isinstance(action, e.WriteRecord) else record
    assert signals(world.tick(6.0)) == []
    assert world.states() == {"shop/web.0": "ready"}


def test_a_term_that_was_sent_is_not_sent_again_and_its_deadline_holds() -> None:
    record = living(instance(), state="stopping", term_at=95.0, term_sent_at=95.0, kill_at=105.0)
    world, actions = adopted(wanted(), record)
    assert signals([*actions, *world.tick(4.9)]) == []
    assert signals(world.tick(0.2)) == [signal.SIGKILL]


def test_a_delay_that_began_before_goes_on() -> None:
    world, actions = adopted(wanted(), living(instance(), state="stopping", term_at=102.0, pre_stop_delay=10.0))
    assert signals(actions) == []
    assert signals(world.tick(2.1)) == [signal.SIGTERM]


@pytest.mark.parametrize(
    ("aims", "stopped"),
    [
        (wanted(instance()), False),
        (wanted(instance(of=entry(image="other"))), True),
        (wanted(), True),
        (wanted(broken={"shop/web.0": Broken("first", "/c", "why")}), False),
        (wanted(kept=frozenset({"shop"})), False),
        (wanted(kept=frozenset({"other"})), True),
        (wanted(kept=None), False),
    ],
)
def test_what_becomes_of_a_running_container(aims: DesiredState, stopped: bool) -> None:
    assert bool(signals(adopted(aims, living(instance()))[1])) is stopped


def test_what_is_broken_keeps_running_and_is_not_started_again() -> None:
    world, actions = adopted(
        wanted(broken={"shop/web.0": Broken("first", "/c", "web.yaml:1:1: bad")}), living(instance())
    )
    assert signals(actions) == []
    assert world.states() == {"shop/web.0": "ready"}
    world.end("shop/web.0", KILLED)
    assert launches(world.tick(100.0)) == []
    assert (world.status().state, world.status().error) == ("broken", "web.yaml:1:1: bad")


WITHOUT_ITS_CONFIG = {
    "withdrawn": wanted(),
    "replaced": wanted(instance(of=entry(image="unprobed"))),
    "broken": wanted(broken={"shop/web.0": Broken("first", "/c", "why")}),
    "kept": wanted(kept=None),
}


def ready_times(actions: Iterable[e.Action]) -> set[float | None]:
    return {one.record.ready_at for one in actions if isinstance(one, e.WriteRecord)}


@pytest.mark.parametrize("change", WITHOUT_ITS_CONFIG)
@pytest.mark.parametrize("master", ["the same", "a new one", "a new one, during the launch"])
@pytest.mark.parametrize("hooks", [{}, {"pre_stop": (HOOK,)}, {"post_start": (HOOK,)}], ids=lambda one: "".join(one))
def test_a_container_that_has_not_passed_its_check_is_not_ready_without_its_config(change, master, hooks):
    aims = WITHOUT_ITS_CONFIG[change]
    world = running(instance(readiness=Probe(exec=("/bin/check",)), **hooks))
    record = world.record()
    if master == "the same":
        world.actions += world.core.reconfigure(aims, world.now)
    elif master == "a new one":
        world = World(aims)
        world.tell(e.Found(record))
    else:
        world = World(aims)
        world.tell(e.Found(replace(record, state="starting", init_pid=None)))
        world.tell(e.Launched(record))
    for hook in [one for one in world.tick() if isinstance(one, e.RunHook)]:
        world.tell(e.HookDone(record.id, hook.run, None))
    world.tell(e.StoreAccepted(record.id))
    world.tick()

    is_stopped = change in ("withdrawn", "replaced")
    assert ready_times(world.actions) == {None}
    assert world.states() == {"shop/web.0": "stopping" if is_stopped else "starting"}
    assert signals(world.actions) == [signal.SIGTERM] * is_stopped


@pytest.mark.parametrize("is_new_master", [False, True])
def test_a_withdrawn_container_that_was_ready_stays_so_while_it_drains(is_new_master):
    world = running(instance(readiness=NOTIFY), drain_delay=lambda _record: 5.0)
    world.tell(e.Notified(world.id(), "READY=1"))
    record = world.record()
    if is_new_master:
        world = World(wanted(), drain_delay=lambda _record: 5.0)
        world.tell(e.Found(record))
    else:
        world.core.reconfigure(wanted(), world.now)
    draining = world.tick(4.9)
    assert (ready_times(draining), signals(draining)) == ({100.0}, [])
    assert signals(world.tick(0.2)) == [signal.SIGTERM]


@pytest.mark.parametrize(("readiness", "state"), [(None, "ready"), (NOTIFY, "starting")])
@pytest.mark.parametrize("is_from_older_release", [False, True])
def test_a_process_that_restarts_under_a_broken_config_is_ready_only_without_a_check(
    readiness, state, is_from_older_release
):
    web = instance(readiness=readiness, restart_process_only=True)
    world = adopted(wanted(web), living(web))[0] if is_from_older_release else running(web)
    world.tell(e.ProcessChanged(world.id(), Life(1, 1, KILLED, world.now), None))
    world.core.reconfigure(WITHOUT_ITS_CONFIG["broken"], world.now)
    assert world.states() == {"shop/web.0": "starting"}, "no process runs"
    world.tell(e.ProcessChanged(world.id(), Life(2, 1, None, world.now), 9))
    assert world.states() == {"shop/web.0": state}


def test_a_wait_for_the_next_start_goes_on_in_the_next_master() -> None:
    web = instance(restart_timeout=60.0)
    before = running(web)
    before.end("shop/web.0", KILLED)
    before.tick(10.0)
    (published,) = before.core.statuses()
    assert published.next_start == 160_000
    after = World(wanted(web), now=before.now, earlier={published.name: published})
    assert launches(after.tick(49.9)) == []
    assert launches(after.tick(0.2)) == ["shop/web.0"]


# --- another process in the same container ----------------------------------------------------------------------------


def test_processes_that_init_restarts_are_counted_and_asked_for_readiness_anew() -> None:
    world = running(instance(restart_process_only=True, readiness=NOTIFY))
    world.tell(e.Notified(world.id(), "READY=1"))
    world.tick(20.0)
    gone = world.tell(e.ProcessChanged(world.id(), Life(1, 1, Ending(code=1), world.now), None))
    assert counts(gone) == {"deaths": 1, "failures": 1, "crashes": 1}
    assert world.states() == {"shop/web.0": "starting"}
    again = world.tell(e.ProcessChanged(world.id(), Life(2, 1, None, world.now), 77))
    assert counts(again) == {"starts": 1}
    assert (world.status().pid, world.status().restarts) == (77, 1)
    world.tell(e.Notified(world.id(), "READY=1"))
    assert world.states() == {"shop/web.0": "ready"}
    missed = world.tell(e.ProcessChanged(world.id(), Life(5, 4, None, world.now), 78))
    assert counts(missed) == {"deaths": 3, "failures": 3, "starts": 3}
    assert counts(world.tell(e.Ended(world.id(), Life(5, 5, TERMED, world.now)))) == {"deaths": 1}


# --- readiness, health, order -----------------------------------------------------------------------------------------


def test_a_notification_makes_ready() -> None:
    world = running(instance(readiness=NOTIFY))
    assert world.states() == {"shop/web.0": "starting"}
    world.tell(e.Notified(world.id(), "READY=1"))
    assert world.states() == {"shop/web.0": "ready"}
    assert world.record().ready_at == world.now
    assert signals(world.tick(3600.0)) == []


def test_a_deadline_without_readiness_is_a_failure() -> None:
    world = running(instance(readiness=NOTIFY))
    assert signals(world.tick(9.9)) == []
    assert signals(world.tick(0.2)) == [signal.SIGTERM]
    assert "failures" in counts(world.end("shop/web.0", TERMED))
    assert str(world.status().error).startswith("not ready within 10 s")


def asked_for(actions: Iterable[e.Action]) -> list[e.RunProbe]:
    return [one for one in actions if isinstance(one, e.RunProbe)]


def test_a_readiness_probe_is_repeated_until_it_succeeds() -> None:
    probe = Probe(http=HttpProbe(port="8000", path="/"), interval=2.0)
    world = running(instance(readiness=probe))
    (asked,) = asked_for(world.tick())
    assert asked.probe.port == 8000
    world.tell(e.ProbeDone(world.id(), "answered 503"))
    assert asked_for(world.tick(1.9)) == []
    assert len(asked_for(world.tick(0.2))) == 1
    world.tell(e.ProbeDone(world.id(), None))
    assert world.states() == {"shop/web.0": "ready"}


def test_failing_health_stops_and_starts_again() -> None:
    world = running(instance(health=Probe(tcp="8000", interval=1.0, failures=2)))
    for expected in ("ready", "unhealthy"):
        assert len(asked_for(world.tick(1.0))) == 1
        world.tell(e.ProbeDone(world.id(), "connection refused"))
        assert world.states() == {"shop/web.0": expected}
    assert "unhealthy" in counts(world.actions)
    assert counts(world.end("shop/web.0", Ending(code=0))) == {"deaths": 1, "failures": 1}


def test_only_bad_answers_in_a_row_count_and_waiting_for_a_turn_is_none() -> None:
    world = running(instance(health=Probe(tcp="8000", interval=1.0, failures=2)))
    for failure in ("refused", None, "refused", None):
        assert len(asked_for(world.tick(1.0))) == 1
        world.tell(e.ProbeDone(world.id(), failure))
    for _ in range(5):
        assert len(asked_for(world.tick(1.0))) == 1
        world.tell(e.ProbeDone(world.id(), None, waited=True))
    assert world.states() == {"shop/web.0": "ready"}


def test_the_answer_for_a_container_that_is_gone_is_no_answer() -> None:
    world = running(instance(readiness=Probe(tcp="8000"), restart_timeout=0.0))
    world.tick()
    earlier = world.id()
    world.end("shop/web.0", KILLED)
    world.tick(1.0)
    world.launch()
    world.tell(e.ProbeDone(earlier, None))
    assert world.states() == {"shop/web.0": "starting"}


def test_a_watchdog_that_stays_silent_is_unhealthy() -> None:
    health = Probe(notify="systemd", interval=5.0, failures=1)
    world = running(instance(readiness=NOTIFY, health=health))
    world.tell(e.Notified(world.id(), "READY=1"))
    world.tick()
    for _ in range(3):
        world.tick(4.0)
        world.tell(e.Notified(world.id(), "WATCHDOG=1"))
    assert world.states() == {"shop/web.0": "ready"}
    world.tick(5.1)
    assert world.states() == {"shop/web.0": "unhealthy"}


def test_an_entry_waits_until_all_of_another_were_ready_once() -> None:
    apis = [instance(f"shop/api.{i}", readiness=NOTIFY, of=entry(instances=2)) for i in (0, 1)]
    web = instance("shop/web.0", of=entry(after=("api",)))
    world = World(wanted(*apis, web))
    assert launches(world.tick()) == ["shop/api.0", "shop/api.1"]
    world.launch()
    world.tell(e.Notified(world.id("shop/api.0"), "READY=1"))
    assert launches(world.tick(1.0)) == []
    assert world.core.statuses()[-1].error == "waits for shop/api"
    world.tell(e.Notified(world.id("shop/api.1"), "READY=1"))
    assert launches(world.tick()) == ["shop/web.0"]
    world.launch()
    world.end("shop/api.0", KILLED)
    world.end("shop/web.0", KILLED)
    assert "shop/web.0" in launches(world.tick(5.0)), "order is about the first start"


def test_an_awaited_entry_that_does_not_exist_is_waited_for_a_minute() -> None:
    world = World(wanted(instance(of=entry(after=("nowhere/else",)))))
    assert launches(world.tick(MISSING_AWAITED_S - 1)) == []
    actions = world.tick(1.5)
    assert launches(actions) == ["shop/web.0"]
    assert ["which does not exist" in one.text for one in actions if isinstance(one, e.Log)] == [True]


def test_dependents_are_stopped_first_for_a_bounded_time() -> None:
    api, web = instance("shop/api.0"), instance("shop/web.0", of=entry(after=("api",)), kill_timeout=5.0)
    for obedient in (True, False):
        world = World(wanted(api, web))
        for _ in range(2):
            world.tick()
            world.launch()
        assert signalled(world.tell(e.StopAll())) == ["shop+web.0"]
        if obedient:
            world.end("shop/web.0", TERMED)
            assert signalled(world.tick()) == ["shop+api.0"]
        else:
            assert "shop+api.0" in signalled(world.tick(5.1))


# --- sockets ----------------------------------------------------------------------------------------------------------


def test_a_socket_is_in_use_while_somebody_runs_or_is_replaced_and_not_while_all_wait() -> None:
    ports = {"8000": TcpPort(fd=3)}
    address = Address("0.0.0.0", 8000)
    world = running(instance(tcp_ports=ports, restart_timeout=3.0))
    assert world.core.addresses_in_use(world.now) == {address}
    world.end("shop/web.0", KILLED)
    assert world.core.addresses_in_use(world.now) == set()
    old, new = instance(of=entry(image="old"), tcp_ports=ports), instance(of=entry(image="new"), tcp_ports=ports)
    world, _ = adopted(wanted(new), living(old, ports={str(address): 3}, restart_min=1000.0))
    world.end("shop/web.0", TERMED)
    assert world.core.addresses_in_use(world.now) == {address}, "an upgrade is under way"


# --- endings ----------------------------------------------------------------------------------------------------------


def test_endings_in_words() -> None:
    assert str(parse_ending("exit:7")) == "exited with code 7"
    assert str(parse_ending("signal:15")) == "killed by signal SIGTERM[15]"
    assert str(parse_ending("signal:11+core")) == "killed by signal SIGSEGV[11] (core dumped)"
    assert parse_ending("-") is None


def test_an_init_that_has_noted_no_end_was_killed(tmp_path: Path) -> None:
    life = tmp_path / "life"
    assert finished(read_life(life), 9.0) == Life(1, 1, KILLED, 9.0)
    life.write_text("         3          2 -                        1234\n")
    assert finished(read_life(life), 9.0) == Life(3, 3, KILLED, 9.0)
    life.write_text("         1          1 exit:0                   2234\n")
    assert finished(read_life(life), 9.0) == Life(1, 1, Ending(code=0), 2.234)


@pytest.mark.parametrize(
    ("ending", "fields", "killed", "expected"),
    [
        (Ending(code=42), {"normal_exit_codes": (42,)}, False, False),
        (Ending(code=0), {}, False, True),
        (TERMED, {}, False, False),
        (KILLED, {}, False, True),
        (KILLED, {"term_sent_at": 1.0}, False, False),
        (KILLED, {"term_sent_at": 1.0}, True, True),
        (Ending(code=42), {"normal_exit_codes": (42,), "stop_reason": "unhealthy"}, False, True),
    ],
)
def test_which_endings_are_failures(ending: Ending, fields: dict[str, Any], killed: bool, expected: bool) -> None:
    assert counts_as_failure(living(instance(), **fields), ending, killed=killed) is expected


# --- whatever happens -------------------------------------------------------------------------------------------------


def test_every_phase_can_be_left_and_every_step_is_of_use() -> None:
    assert set(TRANSITIONS) == set(Phase) and all(TRANSITIONS.values())
    assert {step for steps in TRANSITIONS.values() for step in steps} == set(Step)


EVENTS = ("tick", "launch", "refuse", "end", "process", "ready", "probe", "removed", "trouble")


@given(st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 2)), max_size=60))
def test_one_container_per_name_and_no_early_start_whatever_happens(story: list[tuple[str, int]]) -> None:
    """Launch is asked for only when nothing of that name runs, never before `restart-timeout`, and all can stop."""
    kinds: list[dict[str, Any]] = [
        {"restart_process_only": True},
        {"readiness": NOTIFY, "restart_timeout": 2.0},
        {"health": Probe(tcp="8000", failures=1)},
    ]
    names = [f"shop/p{index}.0" for index in range(3)]
    world = World(wanted(*(instance(name, **kind) for name, kind in zip(names, kinds, strict=True))))
    alive: dict[str, str] = {}
    launching: dict[str, e.Launch] = {}
    left: list[str] = []
    last_start: dict[str, float] = {}

    def take(actions: Iterable[e.Action]) -> None:
        for one in actions:
            if isinstance(one, e.Launch):
                name = str(one.instance.name)
                assert name not in alive.keys() | launching.keys()
                assert world.now >= last_start.get(name, -1e9) + one.instance.container.restart_timeout
                launching[name], last_start[name] = one, world.now
            elif isinstance(one, e.Remove):
                left.append(one.record.id)

    def ended(name: str) -> None:
        take(world.tell(e.Ended(alive.pop(name), Life(1, 1, KILLED, world.now))))

    def launched(name: str) -> None:
        record = msgspec.structs.replace(launching.pop(name).record, init_pid=5)
        alive[name] = record.id
        take(world.tell(e.Launched(record)))

    for what, index in story:
        name = names[index]
        container = alive.get(name, "shop+p0.0+1")
        if what == "tick":
            world.now += 0.7
            take(world.core.tick(world.now))
        elif what == "launch" and name in launching:
            launched(name)
        elif what == "refuse" and name in launching:
            take(world.tell(e.NotLaunched(launching.pop(name).record.id, "no", refused=True)))
        elif what == "end" and name in alive:
            ended(name)
        elif what == "removed" and left:
            take(world.tell(e.Removed(left.pop())))
        elif what == "process":
            take(world.tell(e.ProcessChanged(container, Life(1 + index, 1, None, world.now), 9)))
        elif what == "ready":
            take(world.tell(e.Notified(container, "READY=1")))
        elif what == "probe":
            take(world.tell(e.ProbeDone(container, "refused")))
        elif what == "trouble":
            take(world.tell(e.InternalError(container, "a bug")))
    take(world.tell(e.StopAll()))
    for name in list(launching):
        launched(name)
    for _ in range(200):
        for name in list(alive):
            ended(name)
        while left:
            take(world.tell(e.Removed(left.pop())))
        world.now += 1.0
        take(world.core.tick(world.now))
        if world.core.finished:
            return
    raise AssertionError(f"not finished: {world.states()}")


def test_the_work_per_instance_does_not_grow_with_their_number() -> None:
    def lines_run(count: int) -> int:
        names = [f"shop/{process}.{index}" for process in ("db", "web") for index in range(count)]
        instances = [replace(instance(name), after=("shop/db",) * ("web" in name)) for name in names]
        world, lines = World(wanted(*instances), starts_at_once=1), itertools.count()

        def trace(*_: object) -> Any:
            next(lines)
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            for name in names:
                assert launches(world.tick()) == [name]
                world.launch()
                world.actions.clear()
            assert len(signals(world.tell(e.StopAll()))) == count
            for name in reversed(names):
                world.end(name, TERMED)
                assert len(signals(world.tick())) == count * (name == "shop/web.0")
        finally:
            sys.settrace(before)
        assert world.core.finished
        return next(lines)

    assert lines_run(100) < 13 * lines_run(10)


def test_a_retired_instance_has_drained_only_once_it_gets_its_stop_signal() -> None:
    world = running(instance(), drain_delay=lambda _record: 5.0)
    world.core.reconfigure(wanted(), world.now)
    world.tick(4)
    assert (world.status().state, world.status().drained) == ("stopping", msgspec.UNSET)
    world.tick(2)
    assert (world.status().state, world.status().drained) == ("stopping", True)


@pytest.mark.parametrize(("then", "limit_s"), [("nothing", 90), ("wanted again", 30), ("shutdown", 5)])
def test_a_long_drain_holds_up_neither_a_shutdown_nor_the_next_use_of_its_name(then, limit_s):
    world = running(instance(), plan_drain=lambda _record, now: Drain(since=now, request_ports=(80,)))
    world.core.reconfigure(wanted(), world.now)
    world.tick(1)
    if then == "wanted again":
        world.core.reconfigure(wanted(instance()), world.now)
    if then == "shutdown":
        world.tell(e.StopAll())
    assert not signals(world.tick(limit_s - 1.5))
    assert signals(world.tick(1)) == [signal.SIGTERM]


@pytest.mark.parametrize(("launch_s", "period_s"), [(0.1, 1), (2, 12), (10, 25)])
def test_a_crash_loop_is_paced_by_the_time_that_a_start_takes(launch_s, period_s):
    world = World(wanted(instance()))
    starts = []
    for _ in range(8):
        assert any(launches(world.tick(0.1)) for _ in range(600))
        starts.append(world.record().started_at)
        world.now = starts[-1] + launch_s
        world.launch()
        world.end("shop/web.0", KILLED)
    assert starts[5] - starts[4] == pytest.approx(max(1, launch_s), abs=0.1)
    assert starts[7] - starts[6] == pytest.approx(period_s, abs=0.1)


def test_the_published_times_follow_a_corrected_clock() -> None:
    world = World(wanted(instance("site/web.0")), to_epoch_s=7200.0)
    world.tick()
    world.launch()
    (before,) = world.core.statuses()
    world.core.clock_stepped(-7_200_000)
    assert world.core.statuses() == (replace(before, since=before.since - 7_200_000),)
