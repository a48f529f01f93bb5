"""Container output passes through a pipe that manor-init copies to the log and, with --tee, to the caller."""

import os
import select
import signal
import subprocess
from pathlib import Path

import pytest

from tests.lithos.machine import BIN, shell
from tests.lithos.master.test_crash_recovery import changed
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def define_command(machine, script, **options):
    machine.image("first", {"job": shell(script, kind="Command", **options)})
    machine.processes({"job": {"kind": "Command", "image": "first", "config": "/config/job.yaml"}})


def test_reopening_stdout_loses_nothing(machine):
    define_command(
        machine, "echo a; echo b >/dev/stderr; echo c >/dev/stdout; echo d >&2; exec /bin/busybox seq 100000"
    )
    done = machine.command("job")
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    first, *lines, last = machine.output().splitlines()
    assert "Starting" in first and "exited with code 0" in last
    assert lines == ["a", "b", "c", "d", *map(str, range(1, 100_001))]


def test_tee_prints_both_streams_and_batch_logs_an_interactive_command(machine):
    define_command(machine, "echo warning >&2; /bin/busybox seq 50000; exit 3", interactive=True)
    done = machine.run("lithos_cmd", "--master", machine.config, "--batch", "--tee", "shop", "job")
    assert (done.returncode, done.stderr) == (3, "warning\n")
    assert done.stdout.split() == list(map(str, range(1, 50_001)))
    assert machine.output().count("warning\n") == 1 and done.stdout in machine.output().replace("warning\n", "")


def test_signals_are_forwarded_while_the_reader_stalls(machine):
    script = "trap 'echo stopping >&2; /bin/busybox sleep 1000' HUP; /bin/busybox yes & wait"
    define_command(machine, script)
    words = [BIN / "lithos_cmd", "--master", machine.config, "--tee", "shop", "job"]
    reading, writing = os.pipe()
    with subprocess.Popen(words, stdout=writing, stderr=subprocess.DEVNULL) as command:
        try:
            poll = select.poll()
            poll.register(writing, select.POLLOUT)
            wait_until(lambda: not poll.poll(0), "a full pipe")
            command.send_signal(signal.SIGHUP)
            wait_until(lambda: "stopping\n" in machine.output())
        finally:
            command.terminate()
            os.close(reading)
            os.close(writing)


# The first release made the log the process's stdout, and its records had neither OOM counter nor sandbox settings.
OLDER_MASTER = """
from manor.lithos.instance import start
from manor.lithos.validation import machine_config
start._piped_stdio = lambda request, output, *_: (None, output, output)
start.cgroups.oom_kills = lambda *_, **__: None
machine_config.start_time_settings = lambda _: {}
"""


def test_a_container_without_the_pipe_is_adopted_and_its_log_rotated(machine):
    machine.sandbox("shop", **{"output-size": "64Ki"})
    script = "trap 'seq 20000' USR1; trap 'echo after' USR2; echo up; sleep 1000 & while :; do wait; done"
    machine.image("first", {"web": shell(script)})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start(program=changed(machine, OLDER_MASTER))
    before = machine.wait_states(web_0="ready")["shop/web.0"]
    assert os.readlink(f"/proc/{before.pid}/fd/1") == before.output
    machine.kill()
    master = machine.start()
    wait_until(lambda: machine.status().master == master.pid and machine.said("up"), machine.describe)
    os.kill(before.pid, signal.SIGUSR1)
    rotated = Path(f"{before.output}.1")
    wait_until(rotated.exists, machine.describe)
    os.kill(before.pid, signal.SIGUSR2)
    wait_until(lambda: machine.said("after"), machine.describe)
    assert (rotated.read_text() + machine.output()).splitlines()[1:] == ["up", *map(str, range(1, 20_001)), "after"]
    assert (machine.pid("shop/web.0"), machine.instances()["shop/web.0"].pending) == (before.pid, None)
