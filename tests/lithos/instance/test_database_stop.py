"""A real Redis with its default settings gets to save before its container stops, or its loss is recorded."""

import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from manor.host.kernel.files import write_whole
from manor.host.lithos_files.master_config import Places
from manor.host.volumes.fence import FenceRequest, LiftRequest, LiftResult
from manor.lithos.commands.fence import fence_volumes, lift_fence
from manor.lithos.process_config import read_killed_servers, read_master
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

KEY, NAME = "shop/data", "shop/cache.0"
REDIS = "redis-server --dir /data"
PATIENT, HASTY = "kill-timeout: 100", "kill-timeout: 1"
CONFIGS = {
    "plain": (f"exec {REDIS}", f"{PATIENT}\nrestart: 'no'"),
    "trap": (f"trap exit TERM; {REDIS} & wait", PATIENT),
    "nested": (f"sh -c \"sh -c '{REDIS}; true'; true\"; true", f"{PATIENT}\npid-1: true"),
    "daemon": (f"{REDIS} --daemonize yes; exec sleep 900", f"{PATIENT}\npid-1: true"),
    "quit": (f"exec {REDIS}", f"{PATIENT}\nstop-signal: QUIT"),
    "hasty": (f"exec {REDIS}", f"{HASTY}\nrestart: 'no'"),
    "slow": (f"exec {REDIS} --rdb-key-save-delay 6000000", f"{HASTY}\nrestart: 'no'"),
    "logged": (f"exec {REDIS} --appendonly yes", HASTY),
    "volatile": (f"exec {REDIS} --save ''", PATIENT),
    "elsewhere": ("exec redis-server --dir /proc", HASTY),
}


@pytest.fixture(scope="module")
def images():
    configs = {
        f"config/{name}.yaml": "\n".join(
            [
                "executable: /bin/sh",
                f"arguments: [-c, {json.dumps(script)}]",
                'environ: { PATH: "/usr/bin:/bin" }',
                "kill-if-unhandled: true",
                "readiness: { exec: [/usr/bin/redis-cli, quit], interval: 0.2, timeout: 60, deadline: 300 }",
                "volumes: { /data: !Volume { name: data } }",
                options,
            ]
        )
        for name, (script, options) in CONFIGS.items()
    }
    unpacked_packages()
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        make_image(Path(directory, "v1"), configs)
        yield directory


class Cache:
    def __init__(self, machine):
        self.machine = machine
        self.snapshot = machine.root / "volumes" / KEY / "dump.rdb"

    def start(self, config, *, can_save=True):
        self.entries = {"cache": {"image": "v1", "config": f"/config/{config}.yaml"}}
        self.machine.processes(self.entries)
        self.machine.start()
        self.machine.wait_states(cache_0="ready")
        assert self.call("set", "key", "kept") == "OK"
        if not can_save:
            self.snapshot.mkdir()  # no file can be renamed to it

    def call(self, *words):
        command = ["--master", self.machine.config, "--in", NAME, "redis-cli", *words]
        return self.machine.run("lithos_cmd", *command, stdin=subprocess.DEVNULL).stdout.strip()

    def lock(self, *keys):
        write_whole(self.machine.root / "volumes.json", json.dumps({"must_save": keys}).encode())

    def wait_until_spared(self):
        self.machine.switch({})
        wait_until(lambda: self.machine.instances()[NAME].unsaved == ("data",), self.machine.describe)

    @property
    def killed(self):
        places = Places.of(read_master(self.machine.config).value, self.machine.config)
        return [(server.instance, server.volume) for server in read_killed_servers(places)]


@pytest.fixture
def cache(machine, images):
    machine.default_sandbox(network="bridged")
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    (machine.images / "shop").symlink_to(images)
    return Cache(machine)


@pytest.mark.parametrize("config", ["trap", "nested", "daemon", "quit"])
def test_it_saves_whatever_the_main_process_does_with_its_stop_signal(cache, machine, config):
    cache.start(config)
    machine.switch({})
    machine.wait_states()
    assert b"kept" in cache.snapshot.read_bytes()
    assert not cache.killed


@pytest.mark.parametrize(
    ("config", "killed"), [("hasty", [(NAME, "data")]), ("logged", []), ("volatile", []), ("elsewhere", [])]
)
def test_a_kill_is_recorded_only_if_the_volume_loses_writes(cache, machine, config, killed):
    cache.lock(*([] if killed else [KEY]))
    cache.start(config, can_save=False)
    machine.switch({})
    machine.wait_states()
    assert cache.killed == killed


def test_one_that_cannot_save_for_a_copy_is_spared_also_by_a_new_master_and_serves_again(cache, machine):
    cache.start("hasty", can_save=False)
    pid = machine.pid(NAME)
    cache.lock(KEY)
    cache.wait_until_spared()
    machine.kill()
    cache.lock()
    machine.start()
    wait_until(lambda: machine.status().master == machine.master.pid, "the new master")
    machine.switch(cache.entries)
    machine.wait_states(cache_0="ready")
    assert (machine.pid(NAME), cache.call("get", "key"), cache.killed) == (pid, "kept", [])

    cache.snapshot.rmdir()
    os.kill(pid, signal.SIGTERM)  # as if it had been busy, and acted on its signal only now
    wait_until(lambda: machine.instances()[NAME].restarts == 1 and machine.states()[NAME] == "ready", machine.describe)
    assert cache.call("get", "key") == "kept"


def test_a_slow_one_finishes_its_save_and_then_restarts(cache, machine):
    cache.start("slow")
    pid = machine.pid(NAME)
    cache.lock(KEY)
    cache.wait_until_spared()
    cache.lock()
    machine.switch(cache.entries)
    machine.wait_states(cache_0="ready")
    assert machine.pid(NAME) != pid
    assert (cache.call("get", "key"), cache.killed) == ("kept", [])
    cache.call("config", "set", "save", "")


def test_it_saves_for_a_fence_and_starts_again_when_that_is_withdrawn(cache, machine):
    cache.start("plain")
    result = fence_volumes(FenceRequest(generations={KEY: 5}, holder="a"), machine.config)
    assert (result.stopped, result.killed) == ([NAME], [])
    assert lift_fence(LiftRequest(volumes=[KEY], holder="a", stopped=result.stopped), machine.config) == LiftResult()
    assert cache.call("get", "key") == "kept"


def test_a_fence_kills_one_that_cannot_save_and_says_so(cache, machine):
    cache.start("hasty", can_save=False)
    pid = machine.pid(NAME)
    cache.lock(KEY)
    (killed,) = fence_volumes(FenceRequest(generations={KEY: 5}), machine.config).killed
    assert cache.killed == [(killed.instance, killed.volume)] == [(NAME, "data")]
    assert not Path(f"/proc/{pid}/cwd").exists()
