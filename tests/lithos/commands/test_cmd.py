"""lithos_cmd: arguments, statuses, streams, terminals, and nothing left behind."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import select
import signal
import struct
import subprocess
import termios
import time
from pathlib import Path
from typing import Any

import pytest

from manor.host.kernel import mounts
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.state import RecordStore
from manor.lithos.process_config import Places, read_job_result, read_master
from tests.lithos.machine import BIN, PATIENCE_S, SLEEPER, Machine, shell
from tests.ports import free_port
from tests.waiting import wait_until

PATH = {"PATH": "/bin"}
TERMINAL_SCRIPT = """
busybox tty; busybox stty size
read word; echo got $word
while [ "$(busybox stty size)" != "20 50" ]; do busybox sleep 0.05; done
busybox stty size
"""


def commands(machine: Machine, **configs: dict[str, Any]) -> None:
    machine.image("first", {name: {"kind": "Command", **config} for name, config in configs.items()})
    machine.processes(
        {name: {"kind": "Command", "image": "first", "config": f"/config/{name}.yaml"} for name in configs}
    )


def test_arguments_go_in_and_statuses_come_out(machine: Machine) -> None:
    script = 'echo "$0 $1 $2"; exit 7'
    commands(
        machine,
        seven=shell(script, environ=PATH, arguments=["sh", "-c", script, "mine"]),
        killed=shell("kill -TERM $$"),
        fine=shell("exit 7", **{"normal-exit-codes": [7]}),
    )
    machine.start()
    seven = machine.command("seven", "a", "--b")
    assert seven.returncode == 7, (seven.stderr, machine.describe())
    assert "mine a --b" in machine.output().splitlines()
    assert seven.stderr == ""
    terminal = Terminal(BIN / "lithos_cmd", "--master", machine.config, "shop", "seven")
    terminal.read_until("seven writes to /")  # nothing else tells a person where its output is
    assert terminal.end() == 7
    assert machine.command("killed").returncode == 143
    assert machine.command("fine").returncode == 0
    assert machine.groups() == []
    for name in ("containers", "state"):
        assert not list((machine.run_dir / name).iterdir())


def test_what_cannot_be_run(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    assert "is a Daemon" in machine.command("web").stderr
    unknown = machine.command("nothing")
    assert unknown.returncode == 1 and "has no entry `nothing`" in unknown.stderr


def test_a_full_disk_is_one_line(machine: Machine) -> None:
    commands(machine, fine=shell("exit 0"))
    assert machine.command("fine").returncode == 0
    subprocess.run(["mount", "-o", "remount,size=100k", machine.run_dir], check=True)
    with open(machine.run_dir / "filler", "wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(b"x" * 4096):
            pass
    refused = machine.command("fine")
    assert refused.returncode == 1 and refused.stderr.startswith("Fatal error: "), refused.stderr
    assert "No space left on device" in refused.stderr and refused.stderr.count("\n") == 1


def test_a_status_comes_out_though_something_cannot_be_removed(machine: Machine) -> None:
    commands(machine, seven=shell("busybox sleep 1; exit 7", environ=PATH))
    running = subprocess.Popen([BIN / "lithos_cmd", "--master", machine.config, "shop", "seven"])
    (directory,) = wait_until(lambda: [path for path in machine.run_dir.glob("containers/shop+cmd*") if path.is_dir()])
    (directory / "mounted").mkdir()
    mounts.mount("none", directory / "mounted", "tmpfs")
    assert running.wait(PATIENCE_S) == 7
    assert "Cannot remove what shop+cmd.seven" in machine.log()


def test_streams_go_through(machine: Machine) -> None:
    commands(machine, cat=shell("cat; echo to stderr >&2", environ=PATH, interactive=True))
    (machine.images / "first/bin/cat").symlink_to("busybox")
    ran = machine.command("cat", input="hi\n")
    assert (ran.stdout, ran.stderr, ran.returncode) == ("hi\n", "to stderr\n", 0)


class Terminal:
    """A terminal with a command in front of it, as a person has it."""

    def __init__(self, *command: str | Path) -> None:
        self._leader, self._follower = pty.openpty()
        self.resize(33, 77)
        self._modes = termios.tcgetattr(self._follower)
        self.running = subprocess.Popen(
            command, stdin=self._follower, stdout=self._follower, stderr=self._follower, start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )  # fmt: skip
        self.said = b""

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self._leader, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, text: str) -> None:
        os.write(self._leader, text.encode())

    def read_until(self, word: str) -> None:
        readable = select.poll()
        readable.register(self._leader, select.POLLIN)
        while word.encode() not in self.said:
            assert readable.poll(PATIENCE_S * 1000), (word, self.said)
            self.said += os.read(self._leader, 4096)

    def end(self) -> int:
        """The status of the command; the terminal must be as it was."""
        status = self.running.wait(PATIENCE_S)
        assert termios.tcgetattr(self._follower) == self._modes
        os.close(self._leader)
        os.close(self._follower)
        return status


def test_a_pipe_and_a_terminal(machine: Machine) -> None:
    commands(
        machine,
        cat={**SLEEPER, "arguments": ["cat"], "interactive": True},
        tty=shell(TERMINAL_SCRIPT, environ=PATH, interactive=True),
    )
    assert machine.command("cat", input="hi\n").stdout == "hi\n"
    terminal = Terminal(BIN / "lithos_cmd", "--master", machine.config, "shop", "tty")
    terminal.read_until("33 77")
    assert b"/dev/console" in terminal.said
    terminal.resize(20, 50)
    terminal.type("word\r")
    terminal.read_until("got word")
    terminal.read_until("20 50")
    assert terminal.end() == 0


@pytest.mark.slow
def test_looking_around_in_a_running_container(machine: Machine) -> None:
    machine.image("first", {"web": {**SLEEPER, "environ": {**PATH, "COLOUR": "blue"}}})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")
    inside = ("--master", machine.config, "--in", "shop/web.0")
    script = "busybox cat; exit 7"
    ran = machine.run("lithos_cmd", *inside, "busybox", "sh", "-c", script, input="through a pipe\n")
    assert (ran.stdout, ran.returncode) == ("through a pipe\n", 7), ran.stderr
    options = ("--workdir=/bin", "--env=COLOUR=red", "--env=NEW=a b")
    ran = machine.run("lithos_cmd", *options, *inside, "./busybox", "sh", "-c", 'echo "$PWD $COLOUR $NEW $PATH"')
    assert ran.stdout == "/bin red a b /bin\n", ran.stderr
    assert "no privileges to become root" in machine.run("lithos_cmd", "--user=root", *inside, "sh").stderr
    assert "cannot switch user" in machine.run("lithos_cmd", "--user=2:2", *inside, "sh").stderr
    assert "does not run" in machine.run("lithos_cmd", *inside[:-1], "shop/web.1", "sh").stderr
    terminal = Terminal(BIN / "lithos_cmd", *inside, "sh")
    terminal.read_until("$ ")
    terminal.type("busybox tty; busybox stty size; busybox id -u; echo $COLOUR; busybox ps\r")
    for word in ("/dev/pts/0", "33 77", "\n1\r", "blue", "sleep 100000"):
        terminal.read_until(word)
    terminal.type("busybox grep Cap /proc/self/status | busybox sort -u -k 2; busybox touch /x\r")
    terminal.read_until("Read-only file system")
    assert terminal.said.count(b"0000000000000000") == 1, "all sets of capabilities are empty"
    terminal.resize(20, 50)
    terminal.type('while [ "$(busybox stty size)" != "20 50" ]; do busybox sleep 0.05; done; echo resized$((1))\r')
    terminal.read_until("resized1")
    assert machine.instances()["shop/web.0"].restarts == 0
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    terminal.read_until("the container has ended")
    assert terminal.end() == 137


def test_ps_takes_nobody_else_for_a_master(machine: Machine) -> None:
    words = ["listen", str(free_port()), "-C", "/nowhere.yaml"]
    machine.image("first", {"web": {"executable": "/bin/lithos_tree", "arguments": words}})
    machine.sandbox("shop", **{"allow-users": [0], "default-user": 0})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    os.link(machine.guest, machine.images / "first/bin/lithos_tree")
    machine.start()
    machine.wait_states(web_0="ready")
    shown = machine.run("lithos_ps")
    assert shown.returncode == 0 and "shop/web.0" in shown.stdout, shown.stderr


def test_a_signal_is_passed_on_and_the_kill_timeout_runs(machine: Machine) -> None:
    trap = "trap 'echo got TERM' TERM; echo up; while :; do busybox sleep 0.05; done"
    commands(machine, stubborn=shell(trap, environ=PATH, **{"kill-timeout": 1}))
    running = subprocess.Popen([BIN / "lithos_cmd", "--master", machine.config, "shop", "stubborn"])
    wait_until(lambda: machine.said("up"))
    began = time.monotonic()
    running.terminate()
    assert running.wait(PATIENCE_S) == 137
    assert time.monotonic() - began >= 1
    assert machine.said("got TERM") == 1


def test_a_master_leaves_the_commands_of_others_alone(machine: Machine) -> None:
    commands(machine, long=shell("echo up; exec busybox sleep 1000", environ=PATH))
    running = subprocess.Popen([BIN / "lithos_cmd", "--master", machine.config, "shop", "long"])
    wait_until(lambda: machine.said("up"))
    machine.start()
    machine.restarted(1)
    assert machine.stop() == 0
    assert running.poll() is None
    running.terminate()
    assert running.wait(PATIENCE_S) == 143
    assert machine.groups() == []


@pytest.mark.parametrize("ends_meanwhile", [False, True])
def test_a_job_is_resumed_after_its_lithos_cmd_was_killed(machine, ends_meanwhile):
    commands(machine, long=shell("trap 'exit 7' TERM; echo up; while :; do busybox sleep 0.05; done", environ=PATH))
    words = [BIN / "lithos_cmd", "--master", machine.config]
    records = RecordStore(Places.of(read_master(machine.config).value, machine.config).records)

    def owned_by(process):
        return [one for one in records.read_all()[0] if one.owner_pid == process.pid and one.state == "running"]

    with subprocess.Popen([*words, "--job=nightly.1", "shop", "long"]) as first:
        wait_until(lambda: machine.said("up") and owned_by(first))
        first.kill()
    (record,) = owned_by(first)
    if ends_meanwhile:
        os.kill(record.main_pid, signal.SIGTERM)
        wait_until(lambda: not is_alive(record.init_pid, record.init_start_time))
    second = subprocess.Popen([*words, "--resume=nightly.1"])
    if not ends_meanwhile:
        wait_until(lambda: owned_by(second))
        second.terminate()
    assert second.wait(PATIENCE_S) == 7
    assert (machine.said("up"), machine.groups()) == (1, [])
    assert subprocess.run([*words, "--resume=nightly.1"]).returncode == 125


@pytest.mark.parametrize(("words", "status"), [("shop fail", 3), ("--detach shop fail", 3), ("shop missing", 1)])
def test_a_result_is_kept_on_request(machine, words, status):
    commands(machine, fail=shell("exit 3"))
    results = Places.of(read_master(machine.config).value, machine.config).job_results
    subprocess.run([BIN / "lithos_cmd", "--master", machine.config, "--job=nightly.1", "--keep-result", *words.split()])
    wait_until(lambda: read_job_result(results, "nightly.1") is not None)
    assert read_job_result(results, "nightly.1") == status


def test_a_one_off_container_is_like_its_daemon_but_runs_another_command(machine: Machine) -> None:
    daemon = {
        "executable": "/bin/busybox",
        "arguments": ["env", "VIA=entrypoint", "busybox", "sleep", "100000"],
        "_entrypoint": ["busybox", "env", "VIA=entrypoint"],
        "environ": {**PATH, "COLOUR": "blue"},
        "readiness": {"exec": ["/bin/busybox", "false"]},
    }
    machine.image("first", {"base": {**SLEEPER, **daemon}, "web": {"extends": "/config/base.yaml"}})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml", "instances": 0}})
    script = 'read line; echo "$line $VIA $COLOUR $PWD $0"; exit 7'

    def run(*words: str) -> tuple[str, int]:
        ran = machine.run("lithos_cmd", "--master", machine.config, "--one-off", *words, input="in\n")
        return ran.stdout or ran.stderr, ran.returncode

    assert run("shop", "web", "sh", "-c", script, "@{x}") == ("in entrypoint blue / @{x}\n", 7)
    options = ("--entrypoint=sh -c", "--env=COLOUR=@{red}", "--workdir=/bin", "--image", "first", "/config/web.yaml")
    assert run(*options, "shop", "other", script, "x") == ("in  @{red} /bin x\n", 7)
    assert "user id 61234 is not allowed" in run("--user=61234:1", "shop", "web", "sh")[0]
    assert "has no entry `db`" in run("shop", "db")[0]
