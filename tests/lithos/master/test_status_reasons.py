"""status.json says when an instance was OOM-killed and when a sandbox change is pending."""

import os
import signal

import pytest

from tests.lithos.machine import SLEEPER, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

WEB = {"web": {"image": "first", "config": "/config/web.yaml"}}


def test_an_oom_kill_is_told_apart_from_other_kills(machine):
    allocate = "exec /bin/busybox dd if=/dev/zero of=/dev/null bs=200M count=1"
    script = f"trap '{allocate}' USR1; echo up; /bin/busybox sleep 1000 & wait"
    machine.image("first", {"web": shell(script, **{"memory-limit": "32Mi", "restart-timeout": 0})})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    for turn, number, cause in ((1, signal.SIGUSR1, " (out of memory)"), (2, signal.SIGKILL, "")):
        wait_until(lambda turn=turn: machine.said("up") == turn, machine.describe)
        os.kill(machine.pid("shop/web.0"), number)
        wait_until(lambda turn=turn: machine.instances()["shop/web.0"].restarts == turn, machine.describe)
        status = machine.instances()["shop/web.0"]
        assert (status.error, status.oom_kills) == (f"killed by signal SIGKILL[9]{cause}", 1)
        assert status.exit_status == 137
    assert machine.metric("oom_kills_total") == 1 and machine.output().count("(out of memory)") == 1


def test_a_sandbox_change_is_pending_until_the_instance_restarts(machine):
    machine.image("first", {"web": SLEEPER})
    machine.processes(WEB)
    machine.start()
    before = machine.wait_states(web_0="ready")["shop/web.0"]
    assert before.pending is None
    machine.sandbox("shop", **{"default-user": 2, "pids-limit": 50, "output-size": "1Mi", "allow-tcp-ports": [80]})
    machine.signal(signal.SIGHUP)
    pending = wait_until(lambda: machine.instances()["shop/web.0"].pending, machine.describe)
    assert pending == "sandbox changed (default-user, pids-limit); restart the instance to apply it"
    assert machine.pid("shop/web.0") == before.pid and pending in machine.log()
    os.kill(before.pid, signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].restarts == 1, machine.describe)
    assert machine.instances()["shop/web.0"].pending is None
