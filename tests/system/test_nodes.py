"""The node procedures of docs/operations.md, run as they are written, on three real nodes with a database."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from manor.demo.wait import wait_until
from manor.packaging.deb import build_package
from tests.demo.machines import machines

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.alone("cluster"), pytest.mark.timeout(1200)]

PAGE = Path(__file__).parents[2] / "docs/operations.md"
WITHIN_S = 180
DOCKERFILE = 'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\n'
COMPOSE = """
name: shop
services:
  db:
    build: .
    command: [sh, -c, "echo start >> /data/starts; exec httpd -f -p 5432 -h /data"]
    expose: [5432]
    stop_grace_period: 1s
    volumes: [data:/data]
volumes: {data: {}}
"""


class Operator:
    def __init__(self, cluster, directory):
        self.cluster, self.project = cluster, directory / "shop"
        settings = {"XDG_CONFIG_HOME": str(directory), "MANOR_SSH_COMMAND": shlex.join(cluster.ssh)}
        self.environment = os.environ | settings
        self.project.mkdir()
        shutil.copy("/bin/busybox", self.project)
        (self.project / "Dockerfile").write_text(DOCKERFILE)
        (self.project / "compose.yaml").write_text(COMPOSE)

    def manor(self, *words, status=0):
        command = [Path(sys.executable).with_name("manor"), *words]
        done = subprocess.run(command, cwd=self.project, env=self.environment, input="", capture_output=True, text=True)
        print(time.strftime("%X"), words, done.stdout[-1000:], done.stderr[-1000:])
        assert status in (None, done.returncode)
        return done

    def follow(self, heading, *more_words, status=0):
        """Run the first block of commands below a heading, and return their output."""
        block = re.search(r"```sh\n(.*?)```", PAGE.read_text().partition(f"### {heading}\n")[2], re.DOTALL)[1]
        commands = [shlex.split(line, comments=True)[1:] for line in block.splitlines()]
        results = [self.manor(*words, *more_words, status=status) for words in commands]
        return "".join(done.stdout + done.stderr for done in results)

    def wait_for_nodes(self, **expected):
        def states():
            return {
                node["name"]: node["state"] for node in json.loads(self.manor("node", "--json", status=None).stdout)
            }

        wait_until(f"nodes {expected}", lambda: states() == expected, within_s=WITHIN_S)

    def database(self, script):
        def attempt():
            done = self.manor("exec", "db", "sh", "-c", script, status=None)
            return done.stdout if done.returncode == 0 else None

        return wait_until("the database", attempt, within_s=WITHIN_S)[0]


def test_remove_add_again_and_recover(tmp_path):
    build_package()
    with machines(3) as cluster:
        operator = Operator(cluster, tmp_path)
        operator.manor("setup", *cluster.names)
        operator.manor("deploy")
        for step in (drain, remove, add_again, recover, return_and_rejoin, reinstall):
            step(operator)


def drain(operator):
    operator.manor("volumes", "move", "shop/data", "node3")
    assert "node2 is drained" in operator.follow("Maintenance")


def remove(operator):
    cluster = operator.cluster
    operator.database("echo june > /data/row")
    for name in ("node1", "node2"):
        operator.manor("node", "drain", name)
    assert "cannot move volume shop/data off node3" in operator.manor("setup", "--remove", "node3", status=1).stderr
    operator.manor("node", "activate", "node2")
    cluster.run("node3", "mkdir", "-p", "/var/lib/verwalter/backups/shop")
    operator.follow("Removing a node")
    operator.manor("node", "activate", "node1")
    assert operator.database("cat /data/row") == "june\n"
    assert not list(cluster.file("node3", "/etc/lithos/keys").iterdir())
    for path in ("/etc/manor/cluster.key", "/var/lib/verwalter/backups"):
        assert not cluster.file("node3", path).exists()
    operator.wait_for_nodes(node1="alive", node2="alive")


def add_again(operator):
    starts = operator.database("cat /data/starts")
    operator.follow("Adding a node again")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="alive")
    assert operator.database("cat /data/starts") == starts


def recover(operator):
    """The database is on node2."""
    for name in ("node2", "node3"):
        operator.cluster.kill_node(name)
    refusal = operator.follow("Recovering a lost majority", status=1)
    assert "volume shop/data is on node2" in refusal and "lost its majority" in refusal
    operator.follow("Recovering a lost majority", "--yes")
    operator.wait_for_nodes(node1="alive")
    (operator.project / "row").write_text("january\n")
    subprocess.run(["tar", "-czf", "backup.tar.gz", "row"], cwd=operator.project, check=True)
    operator.manor("volumes", "load", "shop/data", "backup.tar.gz", "--node", "node1")
    assert operator.database("cat /data/row") == "january\n"
    operator.database("echo july > /data/row")


def return_and_rejoin(operator):
    cluster = operator.cluster
    cluster.start_node("node2")
    operator.wait_for_nodes(node1="alive", node2="forgotten")
    assert "node2 was removed from the cluster" in operator.manor("status", status=1).stdout
    wait_until(
        "node2 to stop its database", lambda: "shop/db" not in cluster.run("node2", "lithos_ps"), within_s=WITHIN_S
    )
    operator.manor("setup", "node2")
    operator.wait_for_nodes(node1="alive", node2="alive")
    wait_until("a stale copy", lambda: "node2 (stale)" in operator.manor("volumes").stdout, within_s=WITHIN_S)
    assert operator.database("cat /data/row") == "july\n"


def reinstall(operator):
    """The new machine id must replace the old one, or two nodes would count as three."""
    cluster = operator.cluster
    script = """
        systemctl disable --now --quiet verwalter cantal
        rm -rf /etc/manor/* /var/lib/verwalter/* /var/lib/cantal/*
        tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id
    """
    cluster.run("node2", "sh", "-ec", script)
    assert "node2: rejoining" in operator.manor("setup", "node2").stdout
    assert json.loads(cluster.run("node1", "verwalter-ctl", "--json", "election"))["counted"] == 2
    assert "share a host name" not in operator.manor("status", status=None).stdout
    assert operator.database("cat /data/row") == "july\n"
