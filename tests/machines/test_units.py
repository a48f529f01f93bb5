"""The systemd units: reloads, crashes, slow starts, and hardening that must not hinder the daemons."""

import json

from manor.config.ports import CANTAL_PORT
from tests.machines.node import DAEMONS


def doctor(node):
    return {finding["what"]: finding for finding in json.loads(node.run("manor doctor --json"))}


def test_a_slow_reload_and_a_crash_keep_containers(node):
    container, master = node.idle_pid(), node.unit("lithos", "MainPID")
    # Pause the master right after it re-executes, which moves its stack, for longer than the watchdog's 30 s.
    node.run(f"""
        stack() {{ read -r line < /proc/{master}/stat; set -- $line; now=${{28}}; }}
        stack; before=$now
        kill -HUP {master}
        while test $now = $before; do stack; done
        kill -STOP {master}; sleep 35; kill -CONT {master}
    """)
    node.wait_for("test $(systemctl is-active lithos) = active")
    assert node.unit("lithos", "MainPID") == master
    node.crash("lithos")
    assert node.idle_pid() == container


def test_a_start_timeout_keeps_containers(node):
    """The master is fully up and would obey SIGTERM, but systemd never hears that it is ready."""
    container = node.idle_pid()
    node.configure_unit("lithos", "UnsetEnvironment=NOTIFY_SOCKET\nTimeoutStartSec=60\nRestart=no")
    node.run("rm /run/lithos/status.json; systemctl restart lithos || true; test -e /run/lithos/status.json")
    assert node.unit("lithos", "Result") == "timeout"
    assert node.run("pgrep -x sleep") == container


def test_starts_may_take_longer_than_systemds_default(node):
    slow = "ExecStart=\nExecStart=/bin/sh -c 'sleep 95; systemd-notify --ready; exec sleep 900'\nNotifyAccess=all"
    for name in DAEMONS.split():
        node.configure_unit(name, f"{slow}\nWatchdogSec=0")
    node.run(f"systemctl restart --job-mode=ignore-dependencies {DAEMONS}")
    assert node.unit(DAEMONS, "NRestarts").split() == ["0"] * 3


def test_doctor_tests_the_effect_of_cpu_limits(node):
    findings = doctor(node)
    assert [findings[what]["verdict"] for what in ("kernel", "bubblewrap", "overlayfs")] == ["ok"] * 3
    assert findings["control groups"]["text"].endswith("a CPU quota throttled a test process")
    node.configure_unit("lithos", "CPUWeight=")
    node.run("systemctl restart lithos")
    assert doctor(node)["control groups"]["text"].startswith("cpu limits have no effect")


def test_hardening_does_not_distort_cantals_metrics(full_node):
    assert full_node.query("node_timex_maxerror_seconds")
    assert full_node.query("container_memory_working_set_bytes > 0")
    disks = full_node.query('node_filesystem_readonly{fstype="ext4"}')
    assert {one["metric"]["mountpoint"]: one["value"][1] for one in disks} == {"/": "0"}


def test_only_root_changes_cantal_without_a_token(node):
    node.run("cd /etc/manor; umask 077; printf %064d 1 > cluster.key; touch tokens.yaml")
    node.write("/etc/default/cantal", "OPTIONS='--cluster-name test'\n")
    node.run("systemctl start cantal")
    join = f"cantal join --json --wait 1s 127.0.0.1:{CANTAL_PORT + 1} && echo status 0 || echo status $?"
    assert node.run(f"runuser -u nobody -- {join}").endswith("status 5")
    assert node.run(join).endswith("status 0")
