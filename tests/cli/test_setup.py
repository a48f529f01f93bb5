"""`manor setup` on bare machines: refused with a remedy, the package upgraded, and taken away. The rest is typed by
`test_tutorial.py`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from manor.demo.cluster import Cluster, CommandFailed
from manor.demo.example_site import build_package
from manor.demo.wait import wait_until
from tests.demo.machines import machines

pytestmark = [pytest.mark.system, pytest.mark.alone("cluster")]

ROOT = Path(__file__).parents[2]
COMMANDS = Path(sys.executable).parent
UNITS = ("cantal", "lithos", "verwalter")
Manor = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    build_package()
    with machines(2) as cluster:
        yield cluster


@pytest.fixture
def manor(cluster: Cluster, tmp_path: Path) -> Manor:
    """The command with a configuration of its own."""
    environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path), "MANOR_SSH_COMMAND": " ".join(cluster.ssh)}

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([COMMANDS / "manor", *words], env=environment, capture_output=True, text=True)

    return run


@pytest.mark.longest
@pytest.mark.timeout(900)
@pytest.mark.case("manor-02", "manor-09")
def test_a_bare_machine_gets_the_package_and_gives_it_back(cluster: Cluster, manor: Manor) -> None:
    etc = ("--etc", str(ROOT / "examples/django/nodes"))

    # Two machines copied with their id: refused, and neither was touched.
    own_id = cluster.run("node2", "cat", "/etc/machine-id")
    cluster.run(
        "node2", "sh", "-c", "echo $0 > /etc/machine-id", cluster.run("node1", "cat", "/etc/machine-id").strip()
    )
    refused = manor("setup", "node1", "node2", *etc)
    assert refused.returncode == 1
    assert re.search(r"node[12].*machine.id.*systemd-machine-id-setup", refused.stderr, re.DOTALL), refused.stderr
    assert "nothing was changed" in refused.stderr
    assert not any(cluster.file(name, "/usr/lib/manor").exists() for name in cluster.names)
    cluster.run("node2", "sh", "-c", "echo $0 > /etc/machine-id", own_id.strip())

    done = manor("setup", "node2", *etc)
    assert done.returncode == 0, done.stderr
    assert cluster.run("node2", "systemctl", "is-active", *UNITS).split() == ["active"] * 3
    assert cluster.run("node2", "systemctl", "is-enabled", *UNITS).split() == ["enabled"] * 3

    # Who can read the cluster's key needs no token on a node, and everybody else does.
    assert "node2" in cluster.run("node2", "verwalter-ctl", "nodes")
    assert re.search(r"(?m)^node2 +alive", cluster.run("node2", "sh", "-c", "cd / && manor status || true"))
    with pytest.raises(CommandFailed, match="exit status 5"):
        cluster.run("node2", "setpriv", "--reuid=nobody", "--clear-groups", "env", "HOME=/", "verwalter-ctl", "nodes")

    # What renders as root reads files of root's choice only: `--check DIR` would show those that DIR links to or names.
    daemon = ("setpriv", "--reuid=verwalter", "--regid=verwalter", "--init-groups", "sudo", "-n")
    assert "verwalter-render --resident" in cluster.run("node2", *daemon, "-l")
    with pytest.raises(CommandFailed, match="password is required"):
        cluster.run("node2", *daemon, "/usr/lib/manor/bin/verwalter-render", "--check", "/tmp", "{}")

    # An upgrade touches no container of lithos, and what is purged leaves nothing of the package.
    package = next((ROOT / "dist").glob("manor_*.deb"))
    inside = cluster.file("node2", "/var/tmp/manor.deb")
    inside.write_bytes(package.read_bytes())
    master = cluster.run("node2", "systemctl", "show", "--property=MainPID", "lithos")
    cluster.run("node2", "dpkg", "--install", "/var/tmp/manor.deb")
    assert cluster.run("node2", "systemctl", "show", "--property=MainPID", "lithos") == master
    wait_until("its daemons are back", lambda: states(cluster, "node2") == ["active"] * 3, within_s=120)
    cluster.run("node2", "apt-get", "purge", "--yes", "manor")
    names = " -o ".join(f"-name '*{word}*'" for word in ("manor", *UNITS))
    places = " ".join(f"-not -path '{path}*'" for path in ("/proc", "/sys", "/var/tmp", "/var/lib/lithos", "/var/log"))
    left = cluster.run("node2", "sh", "-c", f"find / -xdev \\( {names} \\) {places} 2>/dev/null || true")
    assert left == ""


def states(cluster: Cluster, name: str) -> list[str]:
    return cluster.run(name, "sh", "-c", "systemctl is-active cantal lithos verwalter || true").split()
