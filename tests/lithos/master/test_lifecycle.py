"""The master starts, restarts, upgrades and stops containers."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from manor.host.lithos_files.state import RecordStore
from tests.lithos.machine import SLEEPER, Machine, shell
from tests.waiting import wait_until

WEB = {"web": {"image": "first", "config": "/config/web.yaml", "instances": 2}}


def sleepers(machine: Machine, **options: object) -> None:
    machine.image("first", {"web": {**SLEEPER, **options}})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready", web_1="ready")


def test_two_instances_run_with_mapped_ids_in_their_own_groups(machine: Machine) -> None:
    maps = [{"inside": 0, "outside": 100_000, "count": 1000}]
    machine.sandbox("shop", **{"uid-map": maps, "gid-map": maps})
    sleepers(machine)
    for index in (0, 1):
        pid = machine.pid(f"shop/web.{index}")
        wait_until(lambda pid=pid: os.stat(f"/proc/{pid}").st_uid == 100_001, "its owner, at the end of its execution")
        groups = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
        memory = next(line for line in groups if ":memory:" in line)
        assert memory.endswith(f"{machine.cgroup}/shop:web.{index}.scope")


def test_a_killed_process_runs_again_not_before_its_restart_timeout(machine: Machine) -> None:
    sleepers(machine, **{"restart-timeout": 3})
    before, started_at = machine.instances()["shop/web.0"], machine.record("shop/web.0").started_at
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].restarts == 1, "a new start")
    assert machine.wait_states(web_0="ready", web_1="ready")["shop/web.0"].pid != before.pid
    assert machine.record("shop/web.0").started_at >= started_at + 3
    assert machine.metric("failures_total", "shop/web") == 1
    assert "killed by signal SIGKILL[9]" in machine.output()


def test_what_exits_at_once_is_started_every_restart_timeout(machine: Machine) -> None:
    machine.image("first", {"web": shell("exit 0", **{"restart-timeout": 1.5})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    began = time.monotonic()
    machine.start()
    wait_until(lambda: machine.output().count("----- Starting") >= 6, "six starts")
    assert time.monotonic() - began >= 5 * 1.5
    assert "exited with code 0" in machine.output()


def test_a_removed_entry_gets_one_term_and_leaves_nothing(machine: Machine) -> None:
    trap = "trap 'echo got TERM; exit 0' TERM; echo up; while :; do busybox sleep 0.1; done"
    machine.image("first", {"web": shell(trap, environ={"PATH": "/bin"})})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready", web_1="ready")
    wait_until(lambda: machine.said("up") == 2)
    assert machine.switch({}).returncode == 0
    wait_until(lambda: machine.status() is not None and machine.states() == {}, machine.describe)
    assert machine.said("got TERM") == 2
    wait_until(lambda: machine.metric("removals") == 0, machine.describe)
    assert machine.groups() == []
    assert not list((machine.run_dir / "state").rglob("*"))
    assert not list((machine.run_dir / "containers").iterdir())


def test_one_more_instance_leaves_the_others_alone(machine: Machine) -> None:
    sleepers(machine)
    before = [machine.pid(f"shop/web.{i}") for i in (0, 1)]
    assert machine.switch({"web": {**WEB["web"], "instances": 3}}).returncode == 0
    machine.wait_states(web_0="ready", web_1="ready", web_2="ready")
    assert [machine.pid(f"shop/web.{i}") for i in (0, 1)] == before


def test_a_new_image_replaces_every_process_after_its_term(machine: Machine) -> None:
    trap = "trap 'echo got TERM; exit 0' TERM; echo up; while :; do busybox sleep 0.1; done"
    for image in ("first", "second"):
        machine.image(image, {"web": shell(trap, environ={"PATH": "/bin"})})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready", web_1="ready")
    wait_until(lambda: machine.said("up") == 2)
    before = {machine.pid(f"shop/web.{i}") for i in (0, 1)}
    assert machine.switch({"web": {**WEB["web"], "image": "second"}}).returncode == 0
    wait_until(lambda: [one.image for one in machine.instances().values()] == ["second", "second"], "the new image")
    machine.wait_states(web_0="ready", web_1="ready")
    assert before.isdisjoint({machine.pid(f"shop/web.{i}") for i in (0, 1)})
    assert machine.said("got TERM") == 2
    assert all(one.restarts == 0 for one in machine.instances().values())


def test_restarts_in_place_change_no_pid(machine: Machine) -> None:
    sleepers(machine)
    before = [machine.pid(f"shop/web.{i}") for i in (0, 1)]
    master = machine.master
    assert master is not None
    machine.restarted(1)
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    machine.wait_states(web_0="ready", web_1="ready")
    machine.signal(signal.SIGQUIT)
    machine.restarted(3)
    assert master.poll() is None
    assert (machine.run_dir / "master.pid").read_text() == f"{master.pid}\n"
    status = machine.wait_states(web_0="ready", web_1="ready")
    assert [status[f"shop/web.{i}"].pid for i in (0, 1)] == before


def test_what_ignores_term_is_killed_after_its_timeout(machine: Machine) -> None:
    script = "trap 'echo got TERM' TERM; echo up; while :; do busybox sleep 0.1; done"
    machine.image("first", {"web": shell(script, environ={"PATH": "/bin"}, **{"kill-timeout": 2})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}, "other": WEB["web"]})
    machine.start()
    machine.wait_states(web_0="ready", other_0="ready", other_1="ready")
    wait_until(lambda: machine.said("up") == 3)
    failures = machine.metric("failures_total")
    began = time.monotonic()
    assert machine.switch({"web": {"image": "first", "config": "/config/web.yaml"}}).returncode == 0
    machine.wait_states(web_0="ready")
    assert time.monotonic() - began >= 2
    assert 'Process "shop/other.0" still alive 2s after SIGTERM, killing it' in machine.output()
    assert machine.said("got TERM") == 2
    assert machine.metric("failures_total") == failures + 2  # type: ignore[operator]


def kills_at(machine: Machine) -> list[float | None]:
    return [one.kill_at for one in RecordStore(machine.run_dir / "containers").read_all()[0] if one.state != "ended"]


def test_a_kill_timeout_goes_on_over_a_restart_in_place(machine: Machine) -> None:
    script = "trap 'echo got TERM' TERM; echo up; while :; do busybox sleep 0.1; done"
    machine.image("first", {"web": shell(script, environ={"PATH": "/bin"}, **{"kill-timeout": 10})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")
    wait_until(lambda: machine.said("up"))
    began = time.monotonic()
    assert machine.switch({}).returncode == 0
    wait_until(lambda: kills_at(machine) != [None], "the stop")
    (kill_at,) = kills_at(machine)
    time.sleep(max(0.0, began + 5 - time.monotonic()))  # the case's own moment: half of the timeout
    machine.signal(signal.SIGHUP)
    machine.restarted(3)
    assert kills_at(machine) in ([kill_at], []), "the moment stays the same, or is over on a busy machine"
    wait_until(lambda: machine.status() is not None and machine.states() == {}, "the kill")
    assert time.monotonic() - began >= 9.5
    assert machine.said("got TERM") == 1


def test_a_second_master_is_refused_and_a_stop_leaves_nothing(machine: Machine) -> None:
    sleepers(machine)
    before = machine.pid("shop/web.0")
    second = machine.run("lithos_tree", "-C", machine.config)
    assert second.returncode == 1
    assert machine.master is not None
    assert f"another lithos_tree (pid {machine.master.pid}) is running" in second.stderr
    assert machine.pid("shop/web.0") == before
    assert machine.stop() == 0
    assert machine.output().count("killed by signal SIGTERM[15]") == 2
    assert machine.leftovers() == []


def test_no_other_user_can_lock_what_a_master_waits_for(machine: Machine) -> None:
    sleepers(machine)
    lock = "import fcntl, os, sys\nfor path in sys.argv[1:]:\n    fd = os.open(path, os.O_RDONLY)\n    print(path)\n"
    lock += "    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)\nprint(1, flush=True); input()"
    paths = [machine.run_dir / name for name in ("", "containers", "dev", "metrics", "notify", "state", "status.json")]
    nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "/usr/bin/python3", "-c", lock]
    for closed in ("master.pid", "filters"):
        refused = subprocess.run([*nobody, machine.run_dir / closed], capture_output=True, text=True)
        assert "PermissionError" in refused.stderr
    with subprocess.Popen([*nobody, *paths], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as locks:
        assert locks.stdout is not None
        assert [locks.stdout.readline() for _ in (*paths, 1)][-1] == "1\n"
        machine.signal(signal.SIGHUP)
        machine.restarted(2)
        machine.wait_states(web_0="ready", web_1="ready")
        locks.communicate("\n")


def test_an_adopted_container_is_retired_when_its_entry_is_gone(machine: Machine) -> None:
    sleepers(machine)
    pids = [machine.pid(f"shop/web.{i}") for i in (0, 1)]
    machine.kill()
    assert all(Path(f"/proc/{pid}").exists() for pid in pids)
    machine.start()
    machine.restarted(2)
    assert [machine.pid(f"shop/web.{i}") for i in (0, 1)] == pids
    machine.processes({})
    machine.signal(signal.SIGHUP)
    wait_until(lambda: machine.states() == {} and not any(Path(f"/proc/{pid}").exists() for pid in pids), "the end")
    assert "killed by signal SIGTERM[15]" in machine.output()


def test_metrics_tell_what_happened(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", "/of/somebody/else")
    sleepers(machine)
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].restarts == 1)
    machine.wait_states(web_0="ready", web_1="ready")
    expected = {"starts_total": 3, "deaths_total": 1, "failures_total": 1, "unhealthy_total": 0}
    expected |= {"instances": 2, "running": 2, "ready": 2}
    assert {name: machine.metric(name, "shop/web") for name in expected} == expected
    wait_until(lambda: machine.metric("removals") == 0, "the removal of what has ended")
    assert (machine.metric("master_starts_total"), machine.metric("retired")) == (1, 0)


def test_counters_go_on_when_the_master_changes(machine: Machine) -> None:
    sleepers(machine)
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    assert machine.metric("starts_total", "shop/web") == 2
    assert machine.switch({**WEB, "more": WEB["web"]}).returncode == 0
    machine.wait_states(web_0="ready", web_1="ready", more_0="ready", more_1="ready")
    assert machine.metric("starts_total", "shop/web") == 2
    assert machine.metric("starts_total", "shop/more") == 2
    machine.kill()
    machine.processes({"more": WEB["web"]})
    machine.start()
    machine.wait_states(more_0="ready", more_1="ready")
    assert machine.metric("starts_total", "shop/web") == 2, "what a crashed master has counted stays"
    assert machine.metric("instances", "shop/web") in (0, None)


def test_a_container_the_master_was_starting_when_it_died_is_taken_or_removed(machine: Machine) -> None:
    """The record is there before anything else: whatever had come of it, one container runs afterwards."""
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml", "instances": 6}})
    machine.start()
    wait_until(lambda: len(list((machine.run_dir / "containers").glob("*.json"))) >= 2)
    machine.kill()
    machine.start()
    machine.restarted(2)
    machine.wait_states(**{f"web_{index}": "ready" for index in range(6)})
    assert len(machine.groups()) == 6
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_what_a_master_did_not_make_is_removed_with_a_warning(machine: Machine) -> None:
    sleepers(machine)
    machine.kill()
    gone = [machine.run_dir / "state/shop+gone.0+1", machine.run_dir / "containers/shop+gone.0+1"]
    for directory in gone:
        directory.mkdir()
    for directory in (machine.run_dir, machine.run_dir / "containers"):
        (directory / ".tmp.half").touch()
    machine.start()
    machine.restarted(2)
    machine.wait_states(web_0="ready", web_1="ready")
    for directory in gone:
        wait_until(lambda directory=directory: not directory.exists(), machine.describe)
        assert f"Removing {directory}, which belongs to no container" in machine.log()
    assert machine.stop() == 0
    assert machine.leftovers() == []
