"""Machine-level faults: reboot, power loss, out of memory, full and read-only disks, clock jumps."""

import json
import re

import pytest

from tests.machines.node import DAEMONS, cgroup

IMAGES = "/var/lib/lithos/containers"
PUSH = """
mkdir -p /run/image
for file in $(seq 500); do echo $1 $file > /run/image/$file; done
echo 'daemons: {}' > /run/r.yaml
manor push /run/image --url 127.0.0.1 --sandbox app --name data.$1 --role data --version v$1 --metadata /run/r.yaml
"""


def test_everything_comes_back_after_a_reboot(full_node):
    full_node.reboot()
    full_node.wait_healthy()
    assert full_node.idle_pid()
    assert full_node.unit(DAEMONS, "NRestarts").split() == ["0"] * 3


def test_power_loss_during_a_delivery(full_node):
    """What was acknowledged survives, and the interrupted delivery can be repeated."""
    node, processes = full_node, "/etc/lithos/processes/app.yaml"
    node.write("/root/push", PUSH)
    node.run("sync; sh -e /root/push 1")
    node.run(f"(cat {processes}; echo '# switched') > /run/app.yaml; lithos_switch app /run/app.yaml")
    # Stop verwalter inside a commit. The fsync commits ext4's journal: new names are on disk, their data is not.
    node.run(f"""
        sh -e /root/push 2 > /dev/console 2>&1 &
        until set -- {IMAGES}/.staging/*; test -e $1; do kill -0 $!; sleep 0.2; done
        until set -- {IMAGES}/.new.*/200; test -e $1; do test ! -e {IMAGES}/data.2; done
        kill -STOP {node.unit("verwalter", "MainPID")}
        echo > /root/marker; sync /root/marker
    """)
    node.cut_power()
    node.boot()
    node.wait_healthy()
    assert node.idle_pid()
    survivors = f"tail -qn 1 {processes} /etc/verwalter/runtime/data/v1.yaml {IMAGES}/data.1/7"
    assert node.run(survivors).splitlines() == ["# switched", "daemons: {}", "1 7"]
    node.run(f"test ! -e {IMAGES}/data.2; sh -e /root/push 2; diff -r /run/image {IMAGES}/data.2")


def test_half_of_512_mb_is_left_for_containers(full_node):
    total, available = map(int, full_node.run("awk '/^Mem(Total|Available)/ {print $2}' /proc/meminfo").split())
    print(f"{available >> 10} of {total >> 10} MiB available")
    assert 512 * 1024 / 2 < available < total < 512 * 1024


@pytest.mark.parametrize("limit", ["memory-limit: 32Mi\n", ""], ids=["container", "machine"])
def test_running_out_of_memory_kills_only_the_culprit(full_node, limit):
    container = full_node.idle_pid()
    script = "exec /bin/busybox dd if=/dev/zero of=/dev/null bs=420M"
    full_node.add_container("hog", script, f"restart-timeout: 1000\n{limit}")
    full_node.wait_for(f"grep '^oom_kill [1-9]' {cgroup('hog')}/memory.events")
    status = json.loads(full_node.wait_for("grep -q SIGKILL /run/lithos/status.json; cat /run/lithos/status.json"))
    assert [one["name"] for one in status["instances"] if "out of memory" in (one.get("error") or "")] == ["app/hog.0"]
    full_node.wait_healthy()
    assert full_node.idle_pid() == container
    assert re.findall(r"Killed process \d+ \((.*?)\)", full_node.run("dmesg | grep Killed")) == ["busybox"]


def test_lithos_recovers_on_a_full_disk(node):
    container = node.idle_pid()
    node.run("fallocate -l 3G /filler || cat /dev/zero > /filler2 || true; test $(stat -fc %a /) = 0")
    node.crash("lithos")
    assert node.idle_pid() == container
    node.run(f"kill -KILL {container}")
    node.wait_for(f"test ! -e /proc/{container}")
    assert node.idle_pid() != container


def test_containers_and_monitoring_survive_a_read_only_disk(full_node):
    container = full_node.idle_pid()
    full_node.run("sync; echo u > /proc/sysrq-trigger")
    full_node.wait_for("! touch /probe")
    full_node.crash("lithos")
    full_node.crash("cantal")
    full_node.wait_healthy()
    assert full_node.idle_pid() == container
    assert full_node.query('node_filesystem_readonly{mountpoint="/"} == 1')


def test_clock_jumps_restart_nothing(full_node):
    before = full_node.idle_pid(), full_node.unit(DAEMONS, "MainPID")
    for jump in ("+1 hour", "-2 hours"):
        full_node.run(f"date -s '{jump}'; sleep 5")
        full_node.wait_healthy()
    assert (full_node.idle_pid(), full_node.unit(DAEMONS, "MainPID")) == before


def test_containers_start_where_user_namespaces_are_disabled(node):
    container = node.idle_pid()
    node.run("sysctl user.max_user_namespaces=0; systemctl stop lithos; systemctl start lithos")
    assert node.idle_pid() != container
