"""`post-start` and `pre-stop` in real containers."""

import signal

import pytest

from manor.host.kernel import process
from tests.lithos.commands.test_one_off import ONE_OFF, prepare
from tests.lithos.instance.test_own_ids import WEB
from tests.lithos.instance.test_undisturbed import start
from tests.lithos.machine import shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def hook(script, **options):
    return {"exec": ["/bin/sh", "-c", script], **options}


def printed(machine):
    return [line for line in machine.output().splitlines() if "-----" not in line]


def test_hooks_run_once_and_in_order_across_a_reload(machine):
    config = shell(
        "trap 'echo signal; exit' TERM; while :; do sleep 0.1; done",
        user_id=1000,
        pid_1=True,
        writable_root=True,
        kill_timeout=600,
        environ={"A": "service", "B": "service"},
        post_start=[
            hook("echo first $(id -u) $(grep CapEff /proc/self/status); until test -e /go; do sleep 0.1; done"),
            hook("chown 1000 /data && echo $(id -u) $PWD $A $B", user="root", workdir="/bin", environ=["B=hook"]),
        ],
        pre_stop=[hook("sleep 0.3; echo flushed"), hook("exit 3"), hook("echo skipped")],
    )
    prepare(machine, config)
    machine.processes(WEB)
    machine.start()
    wait_until(lambda: printed(machine), machine.describe)
    machine.processes({}, sandbox="other")
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    pid = machine.wait_states(web_0="starting")["shop/web.0"].pid
    with open(f"/proc/{pid}/status") as status:
        assert "CapPrm:\t0000000000000000" in status.read()
    open(f"/proc/{pid}/root/go", "w").close()
    machine.wait_states(web_0="ready")
    machine.switch({})
    wait_until(lambda: not machine.instances(), machine.describe)
    assert printed(machine) == ["first 1000 CapEff: 0000000000000000", "0 /bin service hook", "flushed", "signal"]
    assert "pre-stop hook `/bin/sh` exited with status 3" in machine.output()


def test_a_hook_that_outlasts_its_time_hands_the_service_no_child(machine):
    hooks = [hook("(echo begun; until test -e /go; do sleep 0.1; done; echo survived) | cat; true")]
    pid, root = start(machine, pre_stop=hooks, pre_stop_timeout=0.5, kill_timeout=600)
    machine.switch({})
    wait_until(
        lambda: printed(machine) and "pre-stop hook still runs after 0.5 s" in machine.output(), machine.describe
    )
    (root / "go").touch()
    wait_until(lambda: printed(machine) == ["begun", "survived"], machine.describe)
    assert not process.children(pid)


def test_a_failed_hook_keeps_an_instance_unready_and_fails_a_run(machine):
    hooks = [hook("echo $$ > /hook; exit 4"), hook("echo skipped")]
    cmd = prepare(machine, shell("sleep 1000", writable_root=True, post_start=hooks))
    machine.processes(WEB)
    machine.start()
    wait_until(lambda: "exited with status 4" in machine.error("shop/web.0"), machine.describe)
    status = machine.instances()["shop/web.0"]
    assert (status.state, status.hook_failed, status.restarts, printed(machine)) == ("starting", True, 0, [])
    ran = cmd(*ONE_OFF, "sh", "-c", "until test -s /hook && ! test -e /proc/$(cat /hook); do sleep 0.1; done; sleep 1")
    assert (ran.returncode, ran.stderr) == (1, "post-start hook `/bin/sh` exited with status 4\n")
