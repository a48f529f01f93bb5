"""Restart policies, probe timing, `depends-on` and slow starts, on the supervisor's state machine."""

from __future__ import annotations

import signal

import pytest

from manor.host.lithos_files.container import Hook, Probe
from manor.host.lithos_files.state import Ending
from manor.lithos import events as e
from manor.lithos.dependencies import AWAITED_S, STALE_MAP_AWAITED_S, unready_dependency
from manor.lithos.supervisor import HOLD_WITHIN_S, VERDICT_WITHIN_S, Supervisor
from manor.model.network.service_map import Backend, ClusterNode, Service, ServiceMap
from tests.lithos.desired_state import entry, errors, instance, settled, wanted
from tests.lithos.test_supervisor import KILLED, World, counts, launches, running, signals

WEB = "shop/web.0"
SUCCESS, FAILURE = Ending(code=0), Ending(code=3)


@pytest.mark.parametrize(
    ("policy", "ending", "state", "failures"),
    [
        ("always", SUCCESS, "starting", 1),
        ("on-failure", SUCCESS, "completed", 0),
        ("on-failure", FAILURE, "starting", 1),
        ("on-failure", KILLED, "starting", 1),
        ("auto", SUCCESS, "completed", 0),
        ("auto", FAILURE, "starting", 1),
        ("no", SUCCESS, "completed", 0),
        ("no", FAILURE, "failed", 1),
    ],
)
def test_restart_policy(policy: str, ending: Ending, state: str, failures: int) -> None:
    world = running(instance(restart=policy))
    assert counts(world.end(WEB, ending)).get("failures", 0) == failures
    assert launches(world.tick(100.0)) == [WEB] * (state == "starting")
    assert world.status().state == state


@pytest.mark.parametrize(
    ("ending", "options", "boot_id", "is_restarted"),
    [
        (FAILURE, {}, "boot", False),
        (Ending(code=128), {}, "boot", False),
        (Ending(code=255), {}, "boot", False),
        (FAILURE, {}, "an earlier boot", True),
        (FAILURE, {"health": Probe(exec=("check",))}, "boot", True),
        (Ending(signal=signal.SIGSEGV), {}, "boot", False),
        (Ending(code=128 + signal.SIGKILL), {}, "boot", True),
        (Ending(signal=signal.SIGKILL, out_of_memory=True), {}, "boot", False),
    ],
)
def test_a_command_without_a_policy_stays_stopped_after_an_error_of_its_own(ending, options, boot_id, is_restarted):
    world = running(instance(restart="auto", of=entry(stop_on_error=boot_id), **options))
    world.end(WEB, ending)
    assert launches(world.tick(100.0)) == [WEB] * is_restarted
    if not is_restarted:
        assert world.status().state == "failed" and "`restart: unless-stopped`" in world.status().error


@pytest.mark.parametrize(("failure", "state"), [(None, "starting"), ("refused", "completed")])
def test_what_has_accepted_a_connection_is_a_server_and_never_complete(failure: str | None, state: str) -> None:
    world = running(instance(restart="auto", readiness=Probe(tcp="80", deadline=5.0, on_deadline="ready")))
    world.tick()
    world.tell(e.ProbeDone(world.id(), failure))
    world.tick(10.0)
    assert world.status().state == "ready"
    world.end(WEB, SUCCESS)
    world.tick(2.0)
    assert world.status().state == state


def test_a_failed_hook_is_retried_and_readiness_waits_for_it() -> None:
    def requested(after_s):
        return [action for action in world.tick(after_s) if isinstance(action, e.RunHook | e.RunProbe)]

    world = running(instance(post_start=(Hook(exec=("one",)), Hook(exec=("two",))), readiness=Probe(tcp="80")))
    for _ in range(2):  # a reconfiguration may repeat a result
        world.tell(e.HookDone(world.id(), "post-start.0", None))
    world.tell(e.HookDone(world.id(), "post-start.1", "has failed"))
    assert requested(29.0) == []
    assert (world.status().state, world.status().error) == ("starting", "post-start hook has failed")
    (retry,) = requested(2.0)
    assert retry.hook.exec == ("two",)
    world.tell(e.HookDone(world.id(), retry.run, None))
    world.tick()
    world.tell(e.ProbeDone(world.id(), None))
    assert (world.status().state, world.status().error) == ("ready", None)


@pytest.mark.parametrize(
    ("keep_layers", "succeeds", "runs_again"), [(1, True, False), (1, False, True), (0, True, True)]
)
def test_post_start_runs_again_after_a_crash_only_if_its_work_is_lost(keep_layers, succeeds, runs_again):
    options = {"post_start": (Hook(exec=("one",)),), "writable_root_on_disk": True}
    world = running(instance(**options, of=entry(keep_layers=keep_layers)))
    world.tick()
    world.tell(e.HookDone(world.id(), "post-start.0", None if succeeds else "has failed"))
    for _ in range(2):
        world.end(WEB, FAILURE)
        (launch,) = (one for one in world.tick(2.0) if isinstance(one, e.Launch))
        assert bool(launch.record.hooks.post_start) == runs_again
        world.launch()


def test_restarts_are_limited() -> None:
    world = running(instance(restart="on-failure", restart_limit=2))
    for _ in range(2):
        world.end(WEB, FAILURE)
        assert launches(world.tick(2.0)) == [WEB]
        world.launch()
    world.end(WEB, FAILURE)
    assert launches(world.tick(100.0)) == []
    assert world.status().error == "exited with code 3, and its restart policy leaves it stopped"


@pytest.mark.parametrize(
    ("ending", "boot_id", "image", "runs_again"),
    [
        (SUCCESS, "boot", "first", False),
        (SUCCESS, "next boot", "first", False),
        (SUCCESS, "boot", "second", True),
        (FAILURE, "boot", "first", False),
        (FAILURE, "next boot", "first", False),
        (FAILURE, "next boot", "second", True),
    ],
)
def test_what_the_next_master_runs_again(ending: Ending, boot_id: str, image: str, runs_again: bool) -> None:
    (stored,) = [one for one in running(instance(restart="no")).end(WEB, ending) if isinstance(one, e.WriteFinalExits)]
    aims = wanted(instance(restart="no", of=entry(image=image)))
    core = Supervisor(aims, now=0.0, boot_id=boot_id, starts_at_once=1, final_exits=stored.exits)
    assert launches(core.tick(0.0)) == [WEB] * runs_again
    assert not Supervisor(wanted(), now=0.0, boot_id=boot_id, starts_at_once=1, final_exits=stored.exits).final_exits


@pytest.mark.parametrize(
    ("options", "runs_again"),
    [({"restart": "no"}, False), ({"restart": "no", "readiness": Probe(tcp="80")}, True), ({"restart": "auto"}, True)],
)
def test_a_command_that_a_reboot_interrupts_does_not_start_over(options, runs_again):
    aims = wanted(instance(**options))
    before = Supervisor(aims, now=0.0, boot_id="boot", starts_at_once=1)
    stored = [one.exits for one in before.tick(0.0) if isinstance(one, e.WriteFinalExits)]
    core = Supervisor(aims, now=0.0, boot_id="next boot", starts_at_once=1, final_exits=next(iter(stored), None))
    assert launches(core.tick(0.0)) == [WEB] * runs_again


@pytest.mark.parametrize(
    "outcome",
    [
        lambda id: e.NotLaunched(id, "its predecessor is still stopping", refused=True, is_delayed=True),
        lambda id: e.LaunchDeferred(id, "waits for a database", ""),
        e.LaunchInterrupted,
    ],
)
def test_a_command_that_was_never_launched_still_starts_after_its_entry_has_changed(outcome):
    world = World(wanted(instance(restart="no")))
    world.tick()
    (stored,) = (one for one in world.tell(outcome(world.id())) if isinstance(one, e.WriteFinalExits))
    assert not stored.exits
    world.core.reconfigure(wanted(instance(restart="no", of=entry(keep_layers=2))), world.now)
    assert launches(world.tick(100.0)) == [WEB]


def test_a_server_that_stops_cleanly_at_shutdown_has_not_completed() -> None:
    world = running(instance(restart="on-failure"))
    world.tell(e.StopAll())
    world.end(WEB, SUCCESS)
    assert not world.core.final_exits


def probe_times(world: World, seconds: int, *, takes_s: float = 0.0) -> list[float]:
    """Fail each probe; return when they began."""
    began, times = world.now, []
    while world.now < began + seconds:
        if any(isinstance(action, e.RunProbe) for action in world.tick(0.5)):
            times.append(world.now - began)
            world.now += takes_s
            world.tell(e.ProbeDone(world.id(), "not yet"))
    return times


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"timing": "docker"}, [True, True]),
        ({"timing": "docker", "start_period": 15.0}, [False, True]),
        ({"timing": "docker", "start_period": 86400.0}, [True, True]),
        ({}, [False, False]),
    ],
)
def test_when_a_check_that_cannot_run_is_reported(options: dict, expected: list[bool]) -> None:
    world = running(instance(readiness=Probe(tcp="80", interval=5.0, deadline=100.0, **options)))
    reported = []
    for cannot_run in (True, True, False):
        world.tick(10.0)
        world.tell(e.ProbeDone(world.id(), "failed", cannot_run=cannot_run))
        reported.append(world.status().check_cannot_run is True)
    assert reported == [*expected, False]


@pytest.mark.parametrize(
    ("options", "failed_after_s"),
    [
        pytest.param({}, 30, id="three intervals"),
        pytest.param({"start_period": 40.0, "start_interval": 2.0}, 60, id="after the start period"),
        pytest.param({"start_period": 86400.0, "start_interval": 2.0}, 30, id="checked sooner than by Docker"),
        pytest.param({"timing": "eager"}, None, id="not Docker's timing"),
    ],
)
def test_a_starting_instance_has_failed_its_check_when_docker_would_say_so(options: dict, failed_after_s) -> None:
    check = {"tcp": "80", "timing": "docker", "interval": 10.0}
    world = running(instance(readiness=Probe(deadline=600.0, **check | options), health=Probe(failures=3, **check)))
    failing = []
    for second in range(1, 100):
        probe_times(world, 1)
        if world.status().check_failed is True:
            failing.append(second)
    assert failing == (list(range(failed_after_s, 100)) if failed_after_s else [])
    world.tick(10.0)
    world.tell(e.ProbeDone(world.id(), None))
    assert world.status().state == "ready"
    assert world.status().check_failed is not True


@pytest.mark.parametrize("failures", [0, 1])
def test_an_instance_says_whether_its_first_check_passed(failures: int) -> None:
    world = running(instance(readiness=Probe(tcp="80", timing="docker", interval=10.0, deadline=600.0)))
    for failure in ["refused"] * failures + [None]:
        world.tick(10.0)
        world.tell(e.ProbeDone(world.id(), failure))
    assert (world.status().state, world.status().passed_first_check is True) == ("ready", not failures)


def test_dockers_timing() -> None:
    plain = Probe(tcp="80", timing="docker", interval=10.0)
    assert probe_times(running(instance(readiness=plain)), 35, takes_s=1.0) == [10, 21, 32]
    quick = Probe(tcp="80", timing="docker", interval=10.0, start_period=5.0, start_interval=2.0)
    assert probe_times(running(instance(readiness=quick)), 20) == [2, 4, 6, 16]


@pytest.mark.parametrize(("action", "state"), [("restart", "stopping"), ("wait", "starting"), ("ready", "ready")])
def test_a_missed_deadline(action: str, state: str) -> None:
    world = running(instance(readiness=Probe(tcp="80", interval=1.0, deadline=5.0, on_deadline=action)))
    times = probe_times(world, 8)
    assert world.status().state == state
    assert bool(signals(world.actions)) == (action == "restart")
    assert (max(times) > 6) == (action == "wait")


def test_a_reload_waits_for_a_start_that_advances_and_restarts_others_meanwhile() -> None:
    world = running(instance(), instance("shop/slow.0"))
    world.end("shop/slow.0", KILLED)
    world.tick(2.0)
    world.actions.clear()
    world.tell(e.Hold())
    world.end(WEB, KILLED)
    world.tick(1.0)
    for _ in range(5):
        world.tell(e.LaunchAdvanced(world.id("shop/slow.0")))
        world.tick(HOLD_WITHIN_S / 2)
        assert not world.core.may_leave(world.now)
    assert launches(world.actions) == [WEB]
    world.tell(e.LaunchAdvanced(world.id(WEB)))
    world.tick(HOLD_WITHIN_S / 2)
    assert world.core.may_leave(world.now), "a later start does not put the reload off"


def test_an_interrupted_start_is_repeated_and_counts_as_nothing() -> None:
    first = World(wanted(instance()))
    first.tick()
    world = World(wanted(instance()))
    world.tell(e.Found(first.record()))
    assert counts(world.tell(e.LaunchInterrupted(first.id()))) == {}
    world.now += 0.01
    assert launches(world.tick()) == [WEB]
    world.launch()
    assert (world.status().restarts, world.status().error) == (0, None)


def test_a_dependency_delays_the_first_start_only() -> None:
    answers = ["db"]
    aims = wanted(instance(depends_on=("db",)))
    before = World(aims, unready_dependency=lambda *_: answers[-1])
    assert launches(before.tick(20.0)) == []
    world = World(aims, unready_dependency=lambda *_: answers[-1], earlier={WEB: before.status()})
    assert launches(world.tick(20.0)) == []
    assert (world.status().state, world.status().error) == ("waiting", "waits for db")
    answers.append(None)
    assert launches(world.tick(1.0)) == [WEB]
    world.launch()
    assert world.status().restarts == 0
    answers.append("db")
    world.end(WEB, Ending(signal=signal.SIGSEGV))
    assert launches(world.tick(2.0)) == [WEB]


@pytest.mark.parametrize("is_successor", [True, False])
def test_an_updates_new_instance_awaits_its_rollback_after_the_first_exit(is_successor):
    world = World(wanted(instance(readiness=Probe(tcp="80"))), is_successor=lambda _: is_successor)
    world.tick()
    world.launch()
    world.tick(5.0)
    world.end(WEB, FAILURE)
    assert launches(world.tick(VERDICT_WITHIN_S - 0.1)) == ([] if is_successor else [WEB])
    assert launches(world.tick(0.2)) == ([WEB] if is_successor else [])
    world.launch()
    world.tick(5.0)
    world.end(WEB, FAILURE)
    assert launches(world.tick(0.1)) == [WEB]


def service_map(*, db_on: str, db_ready: int, web_ready: int, dead: bool = False) -> ServiceMap:
    db = Service(sandbox="shop", number=1, ports={}, backends={db_on: Backend(entries=("db-a",), ready=db_ready)})
    web = Service(sandbox="shop", number=2, ports={}, backends={"here": Backend(entries=("web",), ready=web_ready)})
    nodes = {"here": ClusterNode(), "there": ClusterNode(dead=dead)}
    return ServiceMap(version=1, node="here", nodes=nodes, services={"shop/db": db, "shop/web": web})


def test_which_dependency_is_awaited() -> None:
    web = instance(depends_on=("db", "unknown"))
    local = service_map(db_on="here", db_ready=1, web_ready=1)
    assert unready_dependency(web, local, {}, STALE_MAP_AWAITED_S) == "db"
    assert unready_dependency(web, local, {"shop/db-a": 1}, 0) is None
    assert unready_dependency(web, local, {}, AWAITED_S) is None
    from_before_the_reboot = service_map(db_on="there", db_ready=1, web_ready=1)
    assert unready_dependency(web, from_before_the_reboot, {}, 0) == "db"
    assert unready_dependency(web, from_before_the_reboot, {}, STALE_MAP_AWAITED_S) is None
    assert unready_dependency(web, service_map(db_on="there", db_ready=0, web_ready=0), {}, 0) == "db"
    assert unready_dependency(web, service_map(db_on="there", db_ready=1, web_ready=0), {}, 0) is None
    assert unready_dependency(web, service_map(db_on="there", db_ready=1, web_ready=0, dead=True), {}, 0) == "db"


def test_the_nodes_network_parameters_cannot_be_set() -> None:
    made, findings = settled(sysctls={"net.core.somaxconn": "7"})
    assert made is None
    assert errors(findings) == ["the sandbox uses the node's network, so set `net.core.somaxconn` on the node"]


def test_a_kill_is_a_crash_only_if_memory_ran_out():
    crashes = [Ending(code=1), Ending(signal=11), Ending(code=139), Ending(signal=9, out_of_memory=True)]
    others = [Ending(code=0), Ending(signal=9), Ending(code=137), Ending(code=143)]
    assert [ending for ending in (*crashes, *others) if ending.is_crash] == crashes


def test_open_ports_cut_the_wait_for_a_check_short() -> None:
    world = running(instance(readiness=Probe(tcp="80", timing="docker", interval=30.0)))
    assert probe_times(world, 3) == []
    world.tell(e.PortsOpened(world.id()))
    assert probe_times(world, 3) == [0.5, 1.5, 2.5]


def test_the_longest_run_before_a_crash_is_reported() -> None:
    world = running(instance())
    for run_s in (3.0, 7.0, 5.0):
        world.tick(run_s)
        world.end(WEB, Ending(code=1))
        while not launches(world.tick(0.0)):
            world.now = world.core.next_tick_at()
        world.launch()
    assert world.status().crashed_after_ms == 7000
