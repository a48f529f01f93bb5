"""Container output passes through a pipe that manor-init copies to the log and, with --tee, to the caller."""

import signal
import subprocess

import pytest

from tests.lithos.machine import BIN, PATIENCE_S, shell, wait_until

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
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as command:
        try:
            wait_until(lambda: machine.output().count("y\n") > 32_768, "more output than the reader's pipe holds")
            command.send_signal(signal.SIGHUP)
            wait_until(lambda: "stopping\n" in machine.output())
        finally:
            command.terminate()
            command.communicate(timeout=PATIENCE_S)
