"""Health checks, `exec` and reloads neither signal a service nor hand it a child."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from manor.host.kernel import process
from tests.lithos.instance.test_own_ids import WEB
from tests.lithos.machine import BIN, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def start(machine, **options):
    """Return a PID 1 that reaps nothing, so that any child it inherits stays visible, and its root directory."""
    machine.default_sandbox()
    machine.image(
        "shop/first", {"web": shell("exec /bin/busybox sleep 1000", pid_1=True, writable_root=True, **options)}
    )
    machine.processes(WEB)
    machine.start()
    pid = machine.wait_states(web_0="ready")["shop/web.0"].pid
    return pid, Path(f"/proc/{pid}/root")


def lines(file):
    return len(file.read_text().splitlines()) if file.exists() else 0


def test_a_check_that_times_out_leaves_no_child(machine):
    script = "(echo >> /started; sleep 1000) | cat || exit 1"
    pid, root = start(
        machine, health={"exec": ["/bin/sh", "-c", script], "interval": 0.1, "timeout": 0.3, "failures": 100}
    )
    wait_until(lambda: lines(root / "started") >= 3, machine.describe)
    assert not process.children(pid)


def test_a_check_outlasts_a_reload_and_leaves_no_child_when_the_master_dies(machine):
    script = "(echo $$ >> /started; until test -e /go.$$; do sleep 0.1; done; echo output) | cat && echo >> /finished"
    pid, root = start(
        machine, health={"exec": ["/bin/sh", "-c", script], "interval": 0.1, "timeout": 600, "failures": 1}
    )
    wait_until(lambda: lines(root / "started") == 1, machine.describe)
    first_check = int((root / "started").read_text())
    machine.processes({}, sandbox="other")
    machine.signal(signal.SIGHUP)
    wait_until(lambda: lines(root / "started") == 2, machine.describe)
    (root / f"go.{first_check}").touch()
    wait_until(lambda: lines(root / "finished") == 1, machine.describe)
    assert "unhealthy" not in machine.log()

    init = process.parent(pid)
    machine.kill()
    wait_until(lambda: list(process.children(init)) == [pid], "the end of both checks")
    assert not process.children(pid)


def test_an_exec_leaves_no_child_whether_it_is_interrupted_or_starts_a_daemon(machine):
    pid, root = start(machine)
    init = process.parent(pid)
    enter = [BIN / "lithos_cmd", "--master", machine.config, "--in", "shop/web.0", "sh", "-c"]
    daemon = "setsid sh -c 'until test -e /go; do sleep 0.1; done; touch /survived; exit 2' > /dev/null 2>&1 & exit 7"
    assert subprocess.run([*enter, daemon], capture_output=True, timeout=60).returncode == 7
    with subprocess.Popen([*enter, "(echo running; sleep 1000) | cat; true"], stdout=subprocess.PIPE) as client:
        assert client.stdout.readline() == b"running\n"
        client.kill()
    (root / "go").touch()
    wait_until(lambda: os.path.exists(root / "survived"), "the daemon")
    wait_until(lambda: list(process.children(init)) == [pid], "the end of both programs")
    assert not process.children(pid)
