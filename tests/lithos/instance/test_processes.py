"""What a real container's process sees and does: host name, PID 1, kernel parameters, completion and reloads."""

import json
import signal
import socket

import pytest

from manor.host.container.pid_one import discards_signal
from manor.host.lithos_files.container import DataVolume
from manor.lithos.instance.hostname import hostname_of
from tests.lithos.desired_state import instance, limits
from tests.lithos.instance.test_own_ids import WEB, config, run
from tests.lithos.machine import SLEEPER, shell
from tests.lithos.master.test_crash_recovery import changed
from tests.ports import free_port
from tests.waiting import wait_until


@pytest.fixture
def image(machine):
    machine.default_sandbox()
    return machine.image("shop/first")


def test_host_names():
    def name(suffix, **options):
        sandbox = limits(own_ids=True, volumes_dir="/volumes")
        return hostname_of(instance(f"shop/web-{suffix}", sandbox=sandbox, hostname="web", **options))

    data = {"unique_hostname": True, "stateful_hostname": "db", "volumes": {"/data": DataVolume(name="data")}}
    assert name("a.1") == name("a.0", stateful_hostname="db") == "web"
    assert len({name(suffix, unique_hostname=True) for suffix in ("a.0", "a.1", "b.0")}) == 3
    assert [name(suffix, **data) for suffix in ("a.0", "b.0", "b.1")] == ["db", "db", "db-1"]


def test_host_name_and_kernel_parameters(machine, image):
    script = "hostname; env | grep ^HOSTNAME=; cat /etc/hostname /proc/sys/kernel/msgmni /proc/sys/kernel/sem"
    options = "hostname: steady\npid-1: true\nsysctls: {kernel.msgmni: 77, kernel.sem: 1 2 3 4}"
    assert run(machine, script, options) == ["steady", "HOSTNAME=steady", "steady", "77", "1 2 3 4"]
    assert run(machine, "hostname") == [socket.gethostname()]
    refused = ("vm.swappiness", "kernel.hostname", "net.netfilter.nf_conntrack_max", "net.core/../../vm/x")
    (image / "config/job.yaml").write_text(config("true", f"sysctls: {json.dumps(dict.fromkeys(refused, '1'))}"))
    errors = machine.check().stderr
    assert all(f"`{name}` is not a parameter of the container's own" in errors for name in refused), errors


@pytest.mark.parametrize(("options", "pid"), [("pid-1: true", "1"), ("pid-1: true\ninit: true", "2")])
def test_the_output_of_pid_1_can_be_written(machine, image, options, pid):
    assert run(machine, "echo $$; sh -c 'echo from cron > /proc/1/fd/1'; true", options) == [pid, "from cron"]


def test_an_init_forwards_signals_and_the_status(machine, image):
    script = "trap 'exit 7' TERM; kill 1; while :; do sleep 0.1; done"
    (image / "config/web.yaml").write_text(config(script, "pid-1: true\ninit: true\nrestart: 'no'"))
    machine.processes(WEB)
    machine.start()
    assert machine.wait_states(web_0="failed")["shop/web.0"].error.startswith("exited with code 7")


def test_only_a_pid_1_that_cannot_notice_its_stop_signal_is_killed(machine, image):
    options = "pid-1: true\nkill-if-unhandled: true\nkill-timeout: 1000\n"
    scripts = {
        "deaf": (config("echo up; exec /bin/busybox sleep 1000", options), "killed by signal SIGKILL"),
        "handles": (config("trap 'exit 5' TERM; echo up; sleep 1000 & wait", options), "exited with code 5"),
        "waits": (config("echo up; exec sleep 1000", f"{options}init: true"), "exited with code 143"),
    }
    for name, (text, _) in scripts.items():
        (image / f"config/{name}.yaml").write_text(text)
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in scripts})
    machine.start()
    machine.wait_states(deaf_0="ready", handles_0="ready", waits_0="ready")
    wait_until(lambda: machine.said("up") == 3, machine.describe)
    wait_until(lambda: discards_signal(machine.pid("shop/deaf.0"), signal.SIGTERM), "that it sleeps")
    assert machine.stop() == 0
    for name, (_, ending) in scripts.items():
        assert ending in machine.output(process=name)


def test_a_job_runs_once_and_its_last_line_stays_whole(machine):
    machine.image("first", {"web": shell("printf inserted", restart="on-failure", **{"restart-timeout": 0})})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="completed")
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    assert machine.stop() == 0
    machine.start()
    machine.wait_states(web_0="completed")
    assert machine.said("inserted") == 1


@pytest.mark.slow
def test_a_slow_start_outlasts_a_reload_and_the_time_limit(machine):
    """The start works, in a thread of its own as when it builds a layer, for twice as long as one may hang."""
    slow = """
import os, signal, time
from manor.host.kernel.namespaces import with_private_mounts
from manor.lithos import supervisor
supervisor.HOLD_WITHIN_S = loop.START_WITHIN_S = 3.0
loop.PROGRESS_EVERY_S = 0.5
def work(until):
    os.kill(os.getpid(), signal.SIGHUP)
    while time.monotonic() < until:
        os.stat("/")
def start(*args, start=loop.start):
    with_private_mounts(lambda: work(time.monotonic() + 6))
    supervisor.HOLD_WITHIN_S = loop.START_WITHIN_S = 100.0
    with_private_mounts(lambda: work(time.monotonic() + 1.5))
    return start(*args)
loop.start = start
"""
    machine.image("first", {"web": SLEEPER})
    machine.processes(WEB)
    machine.start(program=changed(machine, slow))
    machine.restarted(2)
    machine.wait_states(web_0="ready")
    assert (machine.metric("starts_total"), machine.metric("failures_total")) == (1, 0)
    assert "interrupted" not in machine.log()


def test_no_signal_is_lost_while_the_event_loop_closes(machine):
    """A second thread is alive, and a child exits and a stop arrives in the last moment before the re-exec."""
    last_moment = """
import asyncio, os, signal, threading, time
def restart(self, restart=loop.Master._restart):
    threading.Thread(target=lambda: time.sleep(1000), daemon=True).start()
    return restart(self)
loop.Master._restart = restart
def close(self, close=asyncio.SelectorEventLoop._close_self_pipe):
    close(self)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        os.kill(os.getpid(), number)
    time.sleep(0.1)
asyncio.SelectorEventLoop._close_self_pipe = close
"""
    machine.image("first", {"web": SLEEPER})
    machine.processes(WEB)
    master = machine.start(program=changed(machine, last_moment))
    machine.wait_states(web_0="ready")
    machine.signal(signal.SIGHUP)
    wait_until(lambda: master.poll() is not None, machine.describe)
    assert master.returncode == 0
    assert "Traceback" not in machine.describe()
    assert machine.leftovers() == []


def test_another_port_stands_in_for_one_that_never_opens(machine):
    closed, opened = free_port(), free_port()
    readiness = {"tcp": closed, "other-ports": [opened], "deadline": 1000}
    machine.image("first", {"web": shell(f"exec /bin/busybox httpd -f -p 127.0.0.1:{opened}", readiness=readiness)})
    machine.processes(WEB)
    sooner = "from manor.lithos.instance import health_checks\nhealth_checks.OTHER_PORTS_AFTER_S = 0"
    machine.start(program=changed(machine, sooner))
    assert machine.wait_states(web_0="ready")["shop/web.0"].restarts == 0
