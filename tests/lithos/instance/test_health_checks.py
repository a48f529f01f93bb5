"""Readiness checks, liveness checks and start order, as seen in status.json."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import signal
import socket
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from manor.host.kernel.process import boottime
from manor.host.lithos_files.container import Probe, Tmpfs
from manor.host.lithos_files.state import Record, RecordStore
from manor.lithos.events import ProbeDone, RunProbe
from manor.lithos.instance import health_checks as probes
from manor.lithos.instance.health_checks import CONCURRENT_PROBES_PER_SANDBOX, Prober
from manor.lithos.instance.notify import NotifySockets
from manor.lithos.master.threads import in_thread
from tests.lithos.desired_state import instance
from tests.lithos.machine import SLEEPER, Machine, shell
from tests.ports import free_port
from tests.waiting import wait_until

WITH_PATH = {"environ": {"PATH": "/bin"}}


class Watcher:
    """Keeps every state that status.json ever had for each instance, in order."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.seen: dict[str, list[str]] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.wait(0.005):
            for name, state in self._machine.states().items():
                states = self.seen.setdefault(name, [])
                if states[-1:] != [state]:
                    states.append(state)

    def __enter__(self) -> Watcher:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def with_data(machine: Machine, config: dict[str, Any]) -> str:
    """The container sees the machine's `host_dir` as /data."""
    machine.sandbox("shop", **{"writable-paths": {"/": str(machine.host_dir)}})
    machine.host_dir.chmod(0o777)
    return json.dumps({**config, "volumes": "DATA"}).replace('"DATA"', "{/data: !Persistent {}}")


def http_machine(machine: Machine) -> Path:
    """An api, and a web that waits until it is ready; which it is when the returned file exists."""
    port = free_port()
    api = {
        "executable": "/bin/guest",
        "arguments": ["http", str(port), "/data/up"],
        "readiness": {"http": {"port": str(port), "path": "/health"}, "interval": 0.2},
    }
    machine.image("first", {"api": with_data(machine, api), "web": SLEEPER})
    machine.processes(
        {
            "api": {"image": "first", "config": "/config/api.yaml"},
            "web": {"image": "first", "config": "/config/web.yaml", "after": ["api"]},
        }
    )
    return machine.host_dir / "up"


def test_an_entry_starts_after_the_one_it_waits_for_is_ready(machine: Machine) -> None:
    up = http_machine(machine)
    machine.start()
    machine.wait_states(api_0="starting", web_0="waiting")
    wait_until(lambda: "answered 503" in machine.error("shop/api.0"), machine.describe)
    up.touch()
    statuses = machine.wait_states(api_0="ready", web_0="ready")
    assert statuses["shop/web.0"].since >= statuses["shop/api.0"].since
    assert statuses["shop/api.0"].error is None


def test_a_check_that_cannot_be_executed_differs_from_one_that_fails(machine: Machine) -> None:
    checks = {
        "missing": ["/bin/missing"],
        "directory": ["/bin/sh", "-c", "/bin"],
        "typo": ["/bin/sh", "-c", "pg_isredy -q"],
        "hidden": ["/bin/sh", "-c", "kurl -f http://localhost/ || exit 1"],
        "fails": ["/bin/sh", "-c", "cat /missing || exit 1"],
        "fallback": ["/bin/sh", "-c", "kurl || cat /missing || exit 1"],
    }
    options = {"timing": "docker", "interval": 0.5, "timeout": 20, "with-secrets": True}
    configs = {name: SLEEPER | WITH_PATH | {"readiness": options | {"exec": words}} for name, words in checks.items()}
    machine.image("first", configs)
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in checks})
    machine.start()
    wait_until(lambda: all(": status " in machine.error(f"shop/{name}.0") for name in checks), machine.describe)
    executed = {status.name for status in machine.status().instances if status.check_cannot_run is not True}
    assert executed == {"shop/fails.0", "shop/fallback.0"}


def test_nothing_ready_is_seen_otherwise_over_restarts_and_crashes(machine: Machine) -> None:
    http_machine(machine).touch()
    machine.start()
    machine.wait_states(api_0="ready", web_0="ready")
    with Watcher(machine) as watcher:
        machine.signal(signal.SIGHUP)
        machine.restarted(2)
        machine.wait_states(api_0="ready", web_0="ready")
        machine.kill()
        machine.start()
        machine.restarted(3)
        wait_until(lambda: (status := machine.status()) and machine.master and status.master == machine.master.pid)
    assert watcher.seen == {"shop/api.0": ["ready"], "shop/web.0": ["ready"]}
    document = json.loads((machine.run_dir / "status.json").read_text())
    assert list(document) == [
        "version",
        "written",
        "boot_id",
        "master",
        "instances",
        "routes_generation",
        "prepared_images",
        "network",
        "data_observations",
        "layers",
    ]
    fields = ["name", "image", "config", "state", "since", "pid", "restarts", "ports", "address", "overlay_address"]
    fields += ["listening", "output", "error", "next_start", "oom_kills", "exit_status", "pending", "waits_for"]
    assert sorted(map(list, document["instances"])) == [fields, [*fields, "writes_to_host"]]
    assert document["instances"][0]["output"] == str(machine.log_dir / "output/shop/api.0.log")
    shown = json.loads(machine.run("lithos_ps", "-C", machine.config, "--json").stdout)["trees"][0]
    assert shown["pid"] == document["master"]
    assert {one["name"]: (one["state"], one["processes"][0]["pid"]) for one in shown["children"]} == {
        one["name"]: (one["state"], one["pid"]) for one in document["instances"]
    }


def test_readiness_by_notification_and_its_deadline(machine: Machine) -> None:
    machine.image(
        "first",
        {
            "says": {
                "executable": "/bin/guest",
                "arguments": ["notify", "STATUS=up\nREADY=1"],
                "readiness": {"notify": "systemd"},
            },
            "silent": {**SLEEPER, "readiness": {"notify": "systemd", "deadline": 3}},
        },
    )
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in ("says", "silent")})
    began = time.monotonic()
    machine.start()
    wait_until(lambda: (found := machine.instances().get("shop/silent.0")) and found.restarts, machine.describe)
    assert time.monotonic() - began >= 3
    assert (machine.metric("failures_total", "shop/silent") or 0) >= 1
    wait_until(lambda: machine.states()["shop/says.0"] == "ready", machine.describe)
    assert "not ready within 3 s" in machine.log()
    assert machine.instances()["shop/says.0"].restarts == 0


def test_an_instance_that_is_starting_can_still_say_ready_after_a_restart_in_place(machine: Machine) -> None:
    script = "while [ ! -e /state/go ]; do busybox sleep 0.1; done; exec guest notify READY=1"
    config = shell(script, **WITH_PATH, readiness={"notify": "systemd"}, volumes="STATE")
    machine.image("first", {"web": json.dumps(config).replace('"STATE"', "{/state: !Statedir {}}")})
    (machine.images / "first/state").mkdir()
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="starting")
    pid = wait_until(lambda: machine.instances()["shop/web.0"].pid)
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    next((machine.run_dir / "state").glob("shop+web.0+*")).joinpath("go").touch()
    assert machine.wait_states(web_0="ready")["shop/web.0"].pid == pid


@pytest.mark.slow
def test_a_notification_that_arrives_as_the_master_reloads_is_not_lost(machine: Machine) -> None:
    count = 40
    machine.image("first", {"web": {**SLEEPER, "readiness": {"notify": "systemd", "deadline": 600}}})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml", "instances": count}})
    machine.start()
    wait_until(lambda: sum(bool(one.pid) for one in machine.instances().values()) == count, machine.describe)
    sockets = sorted((machine.run_dir / "notify").glob("*"))
    for reloads in range(4):
        machine.signal(signal.SIGHUP)
        for place in sockets[reloads::4]:  # spread over the last moments of this master
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender, contextlib.chdir(place):
                sender.sendto(b"READY=1", "socket")
            time.sleep(0.001)
        machine.restarted(reloads + 2)
    wait_until(lambda: list(machine.states().values()) == ["ready"] * count, machine.describe)


def test_what_hangs_is_replaced(machine: Machine) -> None:
    entries = {}
    for name, timeout in (("hangs", 2), ("works", 60)):
        config = {
            "executable": "/bin/guest",
            "arguments": ["http", "@{port}", "/"],
            "variables": "VARIABLES",
            "readiness": {"tcp": "@{port}", "interval": 0.1},
            "health": {"tcp": "@{port}", "interval": 1, "failures": 2, "timeout": timeout},
            "kill-timeout": 3600,
        }
        machine.image("first", {name: json.dumps(config).replace('"VARIABLES"', "{port: !TcpPort }")})
        variables = {"port": str(free_port())}
        entries[name] = {"image": "first", "config": f"/config/{name}.yaml", "variables": variables}
    machine.processes(entries)
    machine.start()
    before = machine.wait_states(hangs_0="ready", works_0="ready")
    os.kill(machine.pid("shop/hangs.0"), signal.SIGSTOP)
    machine.wait_states(hangs_0="unhealthy", works_0="ready")
    os.kill(machine.pid("shop/hangs.0"), signal.SIGCONT)  # now the stop signal reaches it
    wait_until(lambda: machine.instances()["shop/hangs.0"].restarts == 1, "the replacement")
    after = machine.wait_states(hangs_0="ready", works_0="ready")
    assert after["shop/hangs.0"].pid != before["shop/hangs.0"].pid
    assert after["shop/works.0"].pid == before["shop/works.0"].pid
    assert machine.metric("unhealthy_total", "shop/hangs") == 1
    assert machine.metric("failures_total", "shop/hangs") == 1, machine.describe()
    assert machine.metric("unhealthy_total", "shop/works") == 0


def test_of_many_notifications_each_word_counts_once_and_the_rest_waits(tmp_path: Path) -> None:
    sockets = NotifySockets(tmp_path)
    place = sockets.open("shop+web.0+1")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as teller:
        teller.connect(str(place / "socket"))
        teller.send(b"WATCHDOG=1\nSTATUS=x\n" * 5000)
        assert sockets.receive_nowait("shop+web.0+1") == ["WATCHDOG=1"]
        teller.setblocking(False)
        with pytest.raises(BlockingIOError):  # the kernel keeps some, and the teller waits
            for _ in range(100_000):
                teller.send(b"READY=1")
        assert sockets.receive_nowait("shop+web.0+1") == ["READY=1"]
    sockets.close("shop+web.0+1")


def test_a_connection_that_is_sent_along_is_closed_at_once(tmp_path: Path) -> None:
    """Its sender has set SO_LINGER, and its other end does not read."""
    sockets = NotifySockets(tmp_path)
    place = sockets.open("shop+web.0+1")
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as teller:
        teller.connect(str(place / "socket"))
        held = len(os.listdir("/proc/self/fd"))
        for take in (sockets.receive_nowait, sockets.close):
            with socket.create_connection(server.getsockname()) as sent:
                sent.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    while sent.send(b"x" * 65_536):
                        pass
                sent.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 100))
                socket.send_fds(teller, [b"READY=1"], [sent.fileno(), 0])
            began = time.monotonic()
            assert take("shop+web.0+1") in (["READY=1"], None)
            assert time.monotonic() - began < 50
            held -= take == sockets.close
            assert len(os.listdir("/proc/self/fd")) == held


def test_probes_that_hang_take_no_place_of_another_sandbox() -> None:
    async def story() -> None:
        hangs = asyncio.Event()

        async def in_thread(_: Callable[[], str | None]) -> str | None:
            if len(begun) <= CONCURRENT_PROBES_PER_SANDBOX:
                await hangs.wait()
            return None

        async def probed(name: str) -> ProbeDone:
            up = Probe(file="/data/up", timeout=0.2)
            one = instance(name, readiness=up, volumes={"/data": Tmpfs()})
            record = Record(name=name, owner="master", config="{}", id=name, boot_id="", state="running")
            assert one.readiness is not None
            begun.append(name)
            return await prober.run(RunProbe(one, record, one.readiness, is_health=False))

        begun: list[str] = []
        prober = Prober(None, in_thread)  # type: ignore[arg-type]
        hung = [await probed(f"shop/web.{index}") for index in range(CONCURRENT_PROBES_PER_SANDBOX)]
        assert all("still running" in str(one.failure) for one in hung)
        assert (await probed("shop/web.9")).waited
        assert await probed("other/web.0") == ProbeDone("other/web.0", None)
        hangs.set()
        assert await probed("shop/web.9") == ProbeDone("shop/web.9", None)

    asyncio.run(story())


def test_a_long_table_of_connections_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    def long(*_: object) -> None:
        time.sleep(0.5)

    async def story() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            web = instance(readiness=Probe(tcp=str(server.getsockname()[1]), timeout=60.0))
            record = Record(name="shop/web.0", owner="master", config="{}", id="x", boot_id="", state="running")
            assert web.readiness is not None
            asked = Prober(None, in_thread).run(RunProbe(web, record, web.readiness, is_health=False))  # type: ignore[arg-type]
            probed, turns = asyncio.ensure_future(asked), 0
            while not probed.done():
                await asyncio.sleep(0.01)
                turns += 1
            assert probed.result().failure is None and turns > 5

    monkeypatch.setattr(probes, "_queued", long)
    asyncio.run(story())


@pytest.mark.parametrize(("accepts", "failure"), [(True, None), (False, "the port was closed again")])
def test_a_server_that_closes_its_port_without_accepting_is_not_ready(accepts, failure):
    server = socket.create_server(("127.0.0.1", 0))
    port = server.getsockname()[1]

    async def reset_first(look):
        if not accepts:
            server.close()
        elif select.select([server], [], [], 0)[0]:
            with server.accept()[0] as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return await in_thread(look)

    web = instance(readiness=Probe(tcp=str(port), timeout=60.0))
    record = Record(
        name="shop/web.0", owner="master", config="{}", id="x", boot_id="", state="running", init_pid=os.getpid()
    )
    with server:
        done = asyncio.run(Prober(None, reset_first).run(RunProbe(web, record, web.readiness, is_health=False)))
    assert done.failure == (failure and f"connection to port {port}: {failure}")


def test_a_pre_stop_delay_is_published_before_the_term(machine: Machine) -> None:
    trap = "trap 'echo got TERM' TERM; echo up; while :; do busybox sleep 0.05; done"
    machine.image("first", {"web": shell(trap, **WITH_PATH, **{"pre-stop-delay": 2, "kill-timeout": 3600})})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")
    wait_until(lambda: machine.said("up"))
    began = boottime()
    assert machine.switch({}).returncode == 0
    machine.wait_states(web_0="stopping")
    (record,) = RecordStore(machine.run_dir / "containers").read_all()[0]
    assert record.term_at is not None and record.term_at >= began + 2
    assert machine.said("got TERM") == 0 or boottime() >= record.term_at
    wait_until(lambda: machine.said("got TERM") == 1)
    assert boottime() >= record.term_at
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_until(lambda: machine.states() == {})


def test_readiness_by_a_command_and_by_a_file(machine: Machine) -> None:
    probes = {
        "command": {"exec": ["/bin/busybox", "test", "-e", "/data/up"], "interval": 0.3},
        "file": {"file": "/data/up", "interval": 0.1},
    }
    for name, probe in probes.items():
        machine.image("first", {name: with_data(machine, {**SLEEPER, "readiness": probe})})
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in probes})
    machine.start()
    machine.wait_states(command_0="starting", file_0="starting")
    (machine.host_dir / "up").touch()
    machine.wait_states(command_0="ready", file_0="ready")


def test_a_command_is_run_with_an_environment_of_any_size(machine: Machine) -> None:
    environ = {"PATH": "/bin", **{f"V{number}": "x" * 100_000 for number in range(5)}}
    probe = {"exec": ["/bin/sh", "-c", "[ ${#V4} = 100000 ]"], "interval": 0.1}
    machine.image("first", {"web": {**SLEEPER, "environ": environ, "readiness": probe}})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")


def test_a_stop_ends_dependents_first(machine: Machine) -> None:
    trap = "trap 'exit 0' TERM; echo up; while :; do busybox sleep 0.05; done"
    machine.image("first", {"web": shell(trap, **WITH_PATH, **{"kill-timeout": 60})})
    entry = {"image": "first", "config": "/config/web.yaml"}
    machine.processes({"api": entry, "web": {**entry, "after": ["api"]}, "z": {**entry, "after": ["web"]}})
    machine.start()
    machine.wait_states(api_0="ready", web_0="ready", z_0="ready")
    wait_until(lambda: machine.said("up") == 3)
    assert machine.stop() == 0
    ends = [line.split('"')[1] for line in machine.log().splitlines() if "] Container" in line]
    assert ends == ["shop/z.0", "shop/web.0", "shop/api.0"]
