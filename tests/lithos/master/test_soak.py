"""Soak test with random kills, switches, reloads, crashes, full disks, invalid files and missing programs.

After each event exactly the desired containers run, nothing leaks, and no connection to a held socket has been refused.
A failure prints the seed that replays it.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import socket
import subprocess
import threading
import time
from typing import Any

import pytest

from manor.host.kernel import cgroups, mounts, process
from tests.lithos.machine import Machine, shell
from tests.ports import free_port
from tests.simulation_size import seeds, size
from tests.waiting import wait_until

EVENTS = size(200, 12, few=60)
SEEDS = seeds(3, 1, 1)
DISK_BYTES = 8 * 2**20
SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGSEGV, signal.SIGHUP, signal.SIGQUIT, signal.SIGABRT)
DEAF_TO = (signal.SIGTERM, signal.SIGQUIT)  # by its trap, and because it is a shell

SEEN_WITHIN_S = 0.15  # how old status.json may be, and a moment

Wanted = dict[str, tuple[str, int]]  # process -> image and instances


def lives(pid: int) -> bool:
    try:
        return process.state(pid) not in "ZX"
    except ProcessLookupError:
        return False


class Visitor:
    """Connects without pause; who is refused remembers it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.visits = 0
        self.refused = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                with socket.create_connection(("127.0.0.1", self._port), timeout=30) as connection:
                    connection.shutdown(socket.SHUT_WR)
                    connection.recv(1000)
                self.visits += 1
            except ConnectionRefusedError:
                self.refused += 1
            except OSError:
                pass  # whoever had accepted it was killed

    def __enter__(self) -> Visitor:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


class Soak:
    """One machine, what is wanted of it, and what can happen to it."""

    def __init__(self, machine: Machine, chance: random.Random, port: int) -> None:
        self.machine = machine
        self.chance = chance
        self.story: list[str] = []
        mounts.mount("log", machine.log_dir, "tmpfs", 0, f"size={DISK_BYTES}")
        serve = {"executable": "/bin/guest", "arguments": ["serve", "3"], "tcp-ports": {str(port): {"fd": 3}}}
        deaf = shell("trap '' TERM; while :; do busybox sleep 0.1; done", environ={"PATH": "/bin"})
        notify = {"executable": "/bin/guest", "arguments": ["watchdog"], "readiness": {"notify": "systemd"}}
        configs: dict[str, dict[str, Any]] = {
            "front": serve,
            "deaf": {**deaf, "kill-timeout": 0.5},
            "tells": {**notify, "health": {"notify": "systemd", "interval": 5}},
            "kept": {"executable": "/bin/busybox", "arguments": ["sleep", "1000"], "restart-process-only": True},
        }
        for image in ("one", "two"):
            machine.image(image, {name: {**config, "restart-timeout": 0.1} for name, config in configs.items()})
        machine.image("broken", dict.fromkeys(configs, "executable: relative"))
        self.names = sorted(configs)
        self.wanted: Wanted = {name: ("one", 3 if name == "front" else 2) for name in self.names}

    def entries(self, wanted: Wanted) -> dict[str, Any]:
        return {
            name: {"image": image, "config": f"/config/{name}.yaml", "instances": instances}
            for name, (image, instances) in wanted.items()
        }

    def check(self) -> None:
        """All is as it should be, sooner or later; if not, the story says how it came."""
        expected = {
            f"shop/{name}.{index}": (image, "ready")
            for name, (image, instances) in self.wanted.items()
            for index in range(instances)
        }

        def as_it_should() -> bool:
            assert self.machine.master is not None
            if self.machine.master.poll() == 127 and "take_bubblewrap_away" in self.story:
                self.start()  # as a service manager does: it was executing itself just then, and could not begin
            found = {one.name: (one.image, one.state) for one in self.machine.instances().values()}
            records = list((self.machine.run_dir / "containers").glob("*"))
            return (
                found == expected
                and all(one.pid is not None and lives(one.pid) for one in self.machine.instances().values())
                and len(records) == 2 * len(expected)
                and len(self.machine.groups()) == len(expected)
                and all(len(cgroups.processes(f"/{self.machine.cgroup}/{g}")) >= 2 for g in self.machine.groups())
            )

        def told() -> str:
            left = [path.name for path in (self.machine.run_dir / "containers").glob("*")]
            groups = {g: len(cgroups.processes(f"/{self.machine.cgroup}/{g}")) for g in self.machine.groups()}
            found = {one.name: (one.image, one.state) for one in self.machine.instances().values()}
            master = self.machine.master
            assert master is not None
            ended = f"the master has ended: {master.poll()}\n{(self.machine.root / 'tree.err').read_text()[-2000:]}"
            log = self.machine.log()[-4000:]
            parts = ("" if master.poll() is None else ended, self.story, expected, found, left, groups, log)
            return "\n".join(map(str, parts))

        wait_until(as_it_should, told)

    # --- events -------------------------------------------------------------------------------------------------------

    def kill_a_process(self) -> None:
        name = self.chance.choice([name for name, one in self.machine.instances().items() if one.pid])
        number = self.chance.choice(SIGNALS)
        self.kill(self.machine.pid(name), number, dies="deaf" not in name or number not in DEAF_TO)

    def kill_anybody(self) -> None:
        group = self.chance.choice(self.machine.groups())
        if pids := cgroups.processes(f"/{self.machine.cgroup}/{group}"):
            self.kill(self.chance.choice(pids), signal.SIGKILL)

    def kill(self, pid: int, number: int, *, dies: bool = True) -> None:
        """And wait until it is dead, so that nobody takes it for alive."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
            wait_until(lambda: not dies or not lives(pid), f"the end of {pid} by signal {number}")

    def switch(self) -> None:
        others = [name for name in self.names if name != "front" and self.chance.random() < 0.7]
        self.wanted = {name: (self.chance.choice(("one", "two")), self.chance.randint(1, 3)) for name in others}
        self.wanted["front"] = (self.chance.choice(("one", "two")), 3)
        assert self.machine.switch(self.entries(self.wanted)).returncode == 0

    def restart(self) -> None:
        for _ in range(self.chance.randint(1, 3)):
            self.machine.signal(self.chance.choice((signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)))
            time.sleep(self.chance.random() * 0.3)

    def crash(self) -> None:
        time.sleep(self.chance.random() * 0.2)
        self.machine.kill()
        self.start()

    def fill_the_disk(self) -> None:
        filler = self.machine.log_dir / "filler"
        with contextlib.suppress(OSError), open(filler, "wb", buffering=0) as file:
            while file.write(b"x" * 65_536):
                pass
        self.kill_a_process()
        time.sleep(0.3)
        filler.unlink()

    def break_the_files(self) -> None:
        before = {name: one.pid for name, one in self.machine.instances().items()}
        broken = {name: ("broken", instances) for name, (_, instances) in self.wanted.items()}
        self.machine.processes(self.chance.choice(("web: [", "x", self.entries(broken))))
        self.machine.signal(signal.SIGHUP)
        time.sleep(self.chance.random())
        assert {name: one.pid for name, one in self.machine.instances().items()} == before, self.story
        self.machine.processes(self.entries(self.wanted))
        self.machine.signal(signal.SIGHUP)

    def take_bubblewrap_away(self) -> None:
        assert self.machine.master is not None
        there = ["nsenter", "-t", str(self.machine.master.pid), "-m"]
        subprocess.run([*there, "mount", "--bind", "/dev/null", "/usr/bin/bwrap"], check=True)
        self.kill_a_process()
        time.sleep(self.chance.random() * 0.5)
        subprocess.run([*there, "umount", "--lazy", "/usr/bin/bwrap"], check=False)  # somebody may just try it

    def start(self) -> None:
        """Until it supervises: before that a signal to restart would end it, as it ends any program."""
        master = self.machine.start(in_own_mounts=True)
        wait_until(lambda: (status := self.machine.status()) and status.master == master.pid, self.machine.describe)

    def run(self, events: int) -> None:
        happenings = (
            *(self.kill_a_process, self.kill_anybody, self.switch, self.restart, self.crash) * 2,
            *(self.fill_the_disk, self.break_the_files, self.take_bubblewrap_away),
        )
        for _ in range(events):
            event = self.chance.choice(happenings)
            self.story.append(event.__name__)
            event()
            time.sleep(SEEN_WITHIN_S)
            self.check()


@pytest.mark.simulate
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_everything_heals(machine: Machine, seed: int) -> None:
    port = free_port()
    soak = Soak(machine, random.Random(seed), port)
    machine.processes(soak.entries(soak.wanted))
    soak.start()
    soak.check()
    with Visitor(port) as visitor:
        soak.run(EVENTS)
    assert visitor.refused == 0 and visitor.visits > EVENTS, soak.story
    assert machine.stop() == 0
    assert machine.leftovers() == []
