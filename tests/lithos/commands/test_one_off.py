"""Listing and stopping the containers of lithos_cmd, and copying through them."""

import subprocess

import pytest

from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.process_config import running_commands
from tests.lithos.machine import BIN, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

ONE_OFF = ("--one-off", "--image", "first", "/config/web.yaml", "shop", "web")
GRACEFUL = "trap 'echo bye >&2; exit 0' USR1; echo started; while :; do sleep 0.1; done"


def prepare(machine, config):
    machine.default_sandbox()
    machine.image("shop/first", {"web": config})
    machine.processes({})
    return lambda *words: machine.run("lithos_cmd", "--master", machine.config, *words)


def labels(machine):
    return [command.label for command in running_commands(read_master_config(machine.config)[1].records).values()]


def test_a_detached_container_is_listed_and_killed_after_its_grace_period(machine):
    cmd = prepare(machine, shell("trap '' TERM; echo started; sleep 1000", kill_timeout=0.2))
    assert cmd("--detach", "--name=long", *ONE_OFF).returncode == 0
    wait_until(lambda: "\nstarted" in machine.output(), machine.describe)
    assert cmd("--stop", "other").stdout == ""
    assert labels(machine) == ["long"]
    assert cmd("--stop", "long").stdout.startswith("shop/cmd.web.")
    assert labels(machine) == [] and "SIGKILL" in machine.output()
    failed = cmd("--detach", *ONE_OFF, "missing")
    assert failed.returncode == 1 and "there is no `missing`" in failed.stderr


@pytest.mark.parametrize("how", ["stop", "hang up"])
def test_a_stopped_container_gets_its_signal_and_has_not_succeeded(machine, how):
    cmd = prepare(machine, shell(GRACEFUL, stop_signal="USR1", kill_timeout=600))
    words = [BIN / "lithos_cmd", "--master", machine.config, "--attached", "--name=it", *ONE_OFF]
    client = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    with client.stdout, client.stderr:
        assert client.stdout.readline() == b"started\n"
        if how == "stop":
            assert cmd("--stop", "it").returncode == 0
        else:
            client.stdout.close()
        assert client.wait(60) == 143
        assert client.stderr.read() == b"bye\n"


def test_a_copy_can_write_only_what_the_service_will_see(machine):
    volumes = "{/data: !Volume {name: data}, /data/cache: !Tmpfs {}, /tmp: !Tmpfs {}, /own: !Volume {}}"
    cmd = prepare(machine, f"{{executable: /bin/sh, writable-root: true, volumes: {volumes}}}")
    paths = "/data /data/cache /data/link /tmp /own /etc"
    script = f"ln -s /etc /data/link; for path in {paths}; do touch $path/file && echo $path; done"
    copied = cmd("--copy-to=/", *ONE_OFF, "sh", "-c", script)
    assert copied.stdout == "/data\n", copied.stderr
    assert (machine.root / "volumes/shop/data/file").exists()
    for option in ("--copy-from=/data/../own/file", "--copy-to=/dev/shm"):
        assert "belongs to one container" in cmd(option, *ONE_OFF).stderr
