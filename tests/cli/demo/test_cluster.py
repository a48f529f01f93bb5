"""Demo nodes: boot, isolation, power failure, network partition and cleanup."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.cli.demo.cluster import Cluster, CommandFailed, clean
from manor.config.errors import ManorError
from manor.host.kernel import cgroups, mounts, netlink
from tests.cli.demo.machines import label, machines
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.alone("cluster")]  # one beside that of the demo is enough


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with machines(2) as cluster:
        yield cluster


def reaches(cluster: Cluster, one: str, other: str) -> bool:
    """A machine that is there refuses a connection to a port nobody listens on; one that is not lets it time out."""
    script = 'timeout 1 bash -c "exec 3<>/dev/tcp/$0/9" 2>&1 || true'
    return "refused" in cluster.run(one, "bash", "-c", script, other)


@pytest.mark.slow
def test_a_node_is_a_machine_of_its_own(cluster: Cluster) -> None:
    run = cluster.run
    assert run("node1", "systemctl", "is-system-running", "--wait") == "running\n"
    assert (run("node1", "hostname"), run("node1", "cat", "/proc/1/comm")) == ("node1\n", "systemd\n")
    ids = {run(name, "cat", "/etc/machine-id") for name in cluster.names} | {Path("/etc/machine-id").read_text()}
    assert len(ids) == 3
    for changed in ("/proc/sys/kernel/core_pattern", "/proc/sysrq-trigger", "/sys/kernel/uevent_helper"):
        with pytest.raises(CommandFailed, match=r"Read-only|Permission denied|nonexistent|No such file"):
            run("node1", "bash", "-c", f"echo x > {changed}")
    with pytest.raises(CommandFailed, match=r"Operation not permitted|Permission denied"):
        run("node1", "date", "-s", "2000-01-01")


def test_what_a_node_writes_outlives_a_loss_of_power(cluster: Cluster) -> None:
    run = cluster.run
    run("node1", "sh", "-c", "echo kept > /usr/local/kept; echo gone > /run/gone; sync")
    boot = run("node1", "cat", "/proc/sys/kernel/random/boot_id")
    cluster.kill_node("node1")
    assert not cluster.is_alive("node1")
    assert not reaches(cluster, "node2", "node1")
    cluster.start_node("node1")
    assert run("node1", "cat", "/usr/local/kept") == "kept\n"
    assert run("node1", "sh", "-c", "test -e /run/gone || echo gone") == "gone\n"
    assert run("node1", "cat", "/proc/sys/kernel/random/boot_id") != boot
    assert not Path("/usr/local/kept").exists()


def test_a_machine_can_be_switched_off_from_inside(cluster: Cluster) -> None:
    subprocess.run([*cluster.ssh, "node2", "poweroff"], timeout=120)
    wait_until(lambda: not cluster.is_alive("node2"), "it is off", tolerate=NODE_ERRORS)
    cluster.kill_node("node2")
    cluster.start_node("node2")
    wait_until(lambda: reaches(cluster, "node1", "node2"), "node1 reaches it", within_s=60, tolerate=NODE_ERRORS)


def test_a_cut_machine_is_silent_until_it_is_connected_again(cluster: Cluster) -> None:
    wait_until(lambda: reaches(cluster, "node1", "node2"), "node1 reaches node2", within_s=60, tolerate=NODE_ERRORS)
    cluster.cut("node2")
    assert not reaches(cluster, "node1", "node2")
    cluster.heal("node2")
    wait_until(
        lambda: reaches(cluster, "node1", "node2"), "node1 reaches node2 again", within_s=60, tolerate=NODE_ERRORS
    )


def test_a_failing_command_is_one_line_with_node_command_and_reason(cluster: Cluster) -> None:
    with pytest.raises(CommandFailed, match=r"^node1: ls /nowhere: exit status 2: ls: cannot access '/nowhere'"):
        cluster.run("node1", "ls", "/nowhere")


@pytest.fixture
def directory() -> Iterator[Path]:
    directory = Path(f"/var/lib/manor-test-killed-{os.getpid()}")
    yield directory
    clean(directory)
    subprocess.run(["rm", "-rf", directory], check=True)


@pytest.mark.slow
def test_another_process_takes_everything_down_after_a_kill(directory: Path) -> None:
    making = (
        f"import sys, signal; sys.path.insert(0, {str(Path(__file__).parents[3])!r})\n"
        "from pathlib import Path; from tests.cli.demo.machines import machines\n"
        f"with machines(1, Path({str(directory)!r})): signal.raise_signal(signal.SIGKILL)\n"
    )
    killed = subprocess.run([sys.executable, "-c", making], timeout=200)
    assert killed.returncode == -9
    left = Cluster.open(directory)
    assert len(cgroups.processes(left.record.cgroup, recursive=True)) >= 3

    assert clean(directory)

    assert not [name for name in netlink.link_names() if name in (left.record.bridge, left.spec("node1").host_link)]
    assert not [mount for mount in mounts.read_mounts() if str(directory) in mount.target]
    assert cgroups.processes(left.record.cgroup, recursive=True) == []
    assert not any((path / left.record.cgroup.lstrip("/")).exists() for path in cgroups.layout().hierarchies)
    assert not (directory / "nodes").exists()
    assert not clean(directory), "nothing is left to take away"


@pytest.mark.parametrize("count", [0, 31])
def test_an_impossible_number_of_nodes_is_refused(directory: Path, count: int) -> None:
    with pytest.raises(ManorError, match=f"1 to 30 nodes, not {count}"):
        Cluster.create(directory, label=label(), count=count)
    assert not directory.exists()
