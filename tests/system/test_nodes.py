"""The procedures of docs/production.md and docs/servers/, run as they are written, on real nodes with a database."""

import json
import re
import shutil
import socket
import subprocess

import pytest

from manor.config.ports import CANTAL_PORT
from tests.cli.demo.machines import rebooting
from tests.cli.demo.snapshot import installed_machines
from tests.docs.procedures import Computer
from tests.system.busy_site import requests_during_reboots, write_site
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.longest, pytest.mark.timeout(1200, func_only=False)]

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


class Operator(Computer):
    def __init__(self, cluster, config):
        super().__init__(cluster, config, config / "shop")
        shutil.copy("/bin/busybox", self.directory)
        (self.directory / "Dockerfile").write_text(DOCKERFILE)
        (self.directory / "compose.yaml").write_text(COMPOSE)
        self.finished_steps = 0
        self.unfinished_step = None

    def wait_for_nodes(self, **expected):
        def check():
            done = self.manor("node", "--json", status=None)
            states = {node["name"]: node["state"] for node in json.loads(done.stdout or "[]")}
            if states != expected:
                raise ValueError(f"the states are {states} {done.stderr}")  # the timeout quotes it
            return True

        wait_until(check, f"nodes {expected}", within_s=WITHIN_S, tolerate=NODE_ERRORS)

    def database(self, script):
        def attempt():
            done = self.manor("exec", "db", "sh", "-c", script, status=None)
            return done if done.returncode == 0 else None

        return wait_until(attempt, "the database", within_s=WITHIN_S, tolerate=NODE_ERRORS).stdout


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    with installed_machines(4) as cluster:
        operator = Operator(cluster, tmp_path_factory.mktemp("operator"))
        operator.manor("setup", "node1", "node2", "node3")
        operator.manor("deploy")
        operator.manor("volumes", "move", "shop/data", "node3")
        yield operator


def boot_without_a_leader(operator):
    """The database is on node3."""
    cluster = operator.cluster

    def count_starts():
        return cluster.file("node3", "/var/lib/manor/volumes/shop/data/starts").read_text().count("start")

    def is_held():
        return "`manor node start-services node3`" in operator.manor("status", status=None).stdout

    operator.database("cat /data/starts")
    starts = count_starts()
    for name in ("node1", "node2", "node3"):
        cluster.kill_node(name)
    cluster.start_node("node3")
    wait_until(is_held, "the status to name the override", within_s=WITHIN_S, tolerate=NODE_ERRORS)
    assert count_starts() == starts
    assert " has started" in operator.follow("Starting services without a leader", answer="y")[0]
    wait_until(lambda: count_starts() == starts + 1, "the database", within_s=WITHIN_S, tolerate=NODE_ERRORS)

    cluster.kill_node("node3")
    for name in ("node1", "node2"):
        cluster.start_node(name)
    operator.wait_for_nodes(node1="alive", node2="alive", node3="dead")
    operator.manor("stop", "db")
    cluster.start_node("node3")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="alive")
    operator.manor("start", "db")
    assert operator.database("cat /data/starts").count("start") == starts + 2


def kill_without_verwalter(operator):
    """The command names the node, and sends no signal while lithos would only start the database again."""
    starts = operator.database("cat /data/starts")
    operator.cluster.run("node3", "systemctl", "stop", "verwalter")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="unmanaged")
    compose = operator.directory / "compose.yaml"
    compose.write_text(COMPOSE.replace("grace_period: 1s", "grace_period: 2s"))
    refusal = operator.manor("deploy", status=1).stderr
    assert "nothing was deployed: manor on node3 does not respond, where shop runs db" in refusal
    compose.write_text(COMPOSE)
    options = {"cwd": operator.directory, "env": operator.environment, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(["manor", "kill", "db"], **options) as kill:
        assert "waiting for manor to respond on node3\n" in kill.stderr
        assert operator.cluster.file("node3", "/var/lib/manor/volumes/shop/data/starts").read_text() == starts
        operator.cluster.run("node3", "systemctl", "start", "verwalter")
        errors = kill.stderr.read()
    assert kill.returncode == 0, errors
    operator.manor("start", "db")


def move_beside_a_stopped_verwalter(operator):
    """node1 has no part in the move, so it does not count as too old for it."""
    operator.cluster.run("node1", "systemctl", "stop", "verwalter")
    operator.wait_for_nodes(node1="unmanaged", node2="alive", node3="alive")
    assert "node1 does not respond" in operator.manor("ps").stderr
    for target in ("node2", "node3"):
        assert "the nodes carry this out" in operator.manor("volumes", "move", "shop/data", target).stderr
    operator.cluster.run("node1", "systemctl", "start", "verwalter")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="alive")


def inspect(operator):
    (report,) = operator.follow("Checking machines")
    nodes = ("node1", "node2", "node3")
    # The nodes share this machine's CPUs, memory and disk.
    own = re.sub(r"(?m)^(warning +cluster: (cpu_high|memory_low|disk_full) .*|ok +cluster +no problems)\n", "", report)
    assert sorted(" ".join(line.split()) for line in own.splitlines()) == sorted(
        [
            *(f"ok {node} all checks passed" for node in nodes),
            *(f"ok {node}: self-test a container passed the other checks" for node in nodes),
            *(
                f"warning {node}: names /etc/resolv.conf has no name server, "
                "so containers may not resolve internet domains; add one if they must"
                for node in nodes
            ),
            "warning node3: backups none of shop/data; "
            "run `manor backup enable REPOSITORY --cluster default` once, then `manor backup now --cluster default`",
            "warning alerts nobody receives alerts; run `manor alerts add URL --cluster default`",
        ]
    )
    operator.cluster.run("node2", "mv", "/usr/bin/bwrap", "/usr/bin/bwrap.hidden")
    (report,) = operator.follow("Checking machines", status=1)
    failed = operator.manor("setup", status=1)
    assert re.search("node2: .*(bwrap|bubblewrap)", failed.stderr) and ": ready" not in failed.stdout
    operator.cluster.run("node2", "mv", "/usr/bin/bwrap.hidden", "/usr/bin/bwrap")
    assert re.findall(r"(?m)^lacking +(\S+ \S+)", report) == ["node2: bubblewrap", "node2: container"], report
    (listing,) = operator.follow("Listing the nodes")
    assert re.search(r"(?m)^node3 +alive.* shop/data$", listing)


def restart_daemons(operator):
    starts = operator.database("cat /data/starts")
    operator.follow("Restarting the daemons")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="alive")
    assert operator.database("cat /data/starts") == starts


def reboot(operator):
    cluster = operator.cluster
    ports = (80, 8080)  # through nginx, and through the kernel alone
    site = Computer(cluster, operator.config, write_site(operator.config / "site", ports))
    site.manor("deploy")
    operator.database("echo before > /data/row")
    cluster.run("node2", "touch", "/run/reboot-required")

    def is_pending():
        return "manor node reboot node2" in operator.manor("status", status=None).stdout

    def connect(name, port):
        return socket.create_connection((cluster.address(name), port), 30)

    wait_until(is_pending, "a pending reboot", within_s=WITHIN_S, tolerate=NODE_ERRORS)
    cluster.kill_node("node4")  # no member yet
    with rebooting(cluster, off_s=20), requests_during_reboots(cluster, connect, ports):
        (report,) = operator.follow("Rebooting", answer="y")
    assert re.findall("pauses.*", report) == ["pauses while node3 reboots: shop/db (its volume is there)"]
    assert operator.manor("exec", "db", "cat", "/data/row").stdout == "before\n"
    assert not is_pending()
    cluster.start_node("node4")
    site.manor("down", "--yes")


def drain(operator):
    assert "node2 is drained" in operator.follow("Draining a node")[0]


def back_up(operator):
    operator.database("echo january > /data/row")
    operator.follow("What to keep outside the cluster")


def remove(operator):
    cluster = operator.cluster
    operator.database("echo june > /data/row")
    for name in ("node1", "node2"):
        operator.manor("node", "drain", name)
    assert "cannot move volume shop/data off node3" in operator.manor("node", "remove", "node3", status=1).stderr
    operator.manor("node", "activate", "node2")
    cluster.run("node3", "mkdir", "-p", "/var/lib/verwalter/backups/shop")
    assert "two nodes do not fail over" in operator.follow("Removing a node")[0]
    operator.manor("node", "activate", "node1")
    assert operator.database("cat /data/row") == "june\n"
    assert not list(cluster.file("node3", "/etc/lithos/keys").iterdir())
    for path in ("/etc/manor/cluster.key", "/var/lib/verwalter/backups"):
        assert not cluster.file("node3", path).exists()
    operator.wait_for_nodes(node1="alive", node2="alive")


def add_again(operator):
    starts = operator.database("cat /data/starts")
    operator.follow("Adding a node")
    operator.wait_for_nodes(node1="alive", node2="alive", node3="alive")
    assert operator.database("cat /data/starts") == starts


def replace(operator):
    starts = operator.database("cat /data/starts")
    operator.cluster.kill_node("node1")
    cantals = [operator.cluster.agent(name, CANTAL_PORT, None) for name in ("node2", "node3")]

    def is_seen_down(cantal):
        return not any(peer["available"] for peer in cantal.get("/v1/peers")["peers"] if peer["hostname"] == "node1")

    wait_until(
        lambda: all(map(is_seen_down, cantals)), "node1 is down for both", within_s=WITHIN_S, tolerate=NODE_ERRORS
    )
    assert "node1 is down and is left out" in operator.manor("setup", status=1).stderr
    setup, _ = operator.follow("Replacing a dead node")
    assert "node1 is down and is left out" in setup
    operator.wait_for_nodes(node2="alive", node3="alive", node4="alive")
    wait_until(
        lambda: counted_by_node4(operator.cluster) == 3,
        "node4 to count three nodes",
        within_s=WITHIN_S,
        tolerate=NODE_ERRORS,
    )
    assert operator.database("cat /data/starts") == starts


def counted_by_node4(cluster):
    return json.loads(cluster.run("node4", "verwalter-ctl", "--json", "election"))["counted"]


def recover(operator):
    """The database is on node2."""
    for name in ("node2", "node3"):
        operator.cluster.kill_node(name)
    (refusal,) = operator.follow("Recovering a lost majority", status=1)
    assert "volume shop/data is on node2" in refusal and "lost its majority" in refusal
    assert re.search("votes needed +2 of 3", operator.follow("No leader")[0])
    operator.follow("Recovering a lost majority", answer="y")
    operator.wait_for_nodes(node4="alive")
    operator.follow("Restoring a volume", answer="y")
    assert operator.database("cat /data/row") == "january\n"
    operator.database("echo july > /data/row")


def return_and_rejoin(operator):
    cluster = operator.cluster
    cluster.start_node("node2")
    operator.wait_for_nodes(node4="alive", node2="forgotten")
    assert "node2 was removed from the cluster" in operator.manor("status", status=1).stdout
    wait_until(
        lambda: "shop/db" not in cluster.run("node2", "lithos_ps"),
        "node2 to stop its database",
        within_s=WITHIN_S,
        tolerate=NODE_ERRORS,
    )
    operator.manor("setup", "node2")
    operator.wait_for_nodes(node4="alive", node2="alive")
    wait_until(
        lambda: "node2 (stale)" in operator.manor("volumes").stdout,
        "a stale copy",
        within_s=WITHIN_S,
        tolerate=NODE_ERRORS,
    )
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

    def is_replaced():
        """Setup waits for the leader; the follower may take a moment longer."""
        report = operator.manor("status", status=None).stdout
        return counted_by_node4(cluster) == 2 and "share a host name" not in report

    wait_until(is_replaced, "both nodes to drop the old id", within_s=WITHIN_S, tolerate=NODE_ERRORS)
    assert operator.database("cat /data/row") == "july\n"


def lose_power(operator):
    for switch in (operator.cluster.kill_node, operator.cluster.start_node):
        for name in ("node2", "node4"):
            switch(name)

    def is_back():
        (report,) = operator.follow("Power loss of the whole cluster", status=None)  # a busy CPU is a problem too
        return re.search(r"(?m)^shop .* 1/1", report) and len(re.findall(r"(?m)^node[24] +alive", report)) == 2

    wait_until(lambda: bool(is_back()), "both nodes and the database", within_s=WITHIN_S, tolerate=NODE_ERRORS)
    assert operator.database("cat /data/row") == "july\n"


def abandon_and_promote(operator):
    """node4 has July's data, and node2 a stale copy from June."""
    operator.follow("Leaving volumes behind")
    assert operator.cluster.file("node4", "/var/lib/manor/volumes/shop/data/row").read_text() == "july\n"
    operator.wait_for_nodes(node2="alive")
    assert "shop/db" not in operator.cluster.run("node2", "lithos_ps")
    listing, warning = operator.follow("Using a stale copy", answer="y")
    assert "node2 (stale)" in listing and "lacks all writes" in warning
    assert operator.database("cat /data/row") == "june\n"


STEPS = (
    boot_without_a_leader,
    kill_without_verwalter,
    move_beside_a_stopped_verwalter,
    inspect,
    restart_daemons,
    reboot,
    drain,
    back_up,
    remove,
    add_again,
    replace,
    recover,
    return_and_rejoin,
    reinstall,
    lose_power,
    abandon_and_promote,
)


@pytest.mark.parametrize("step", STEPS)
def test_procedure(operator, step):
    """Each step needs the state that the earlier ones leave, so selecting one runs those too."""
    if operator.unfinished_step:
        pytest.skip(f"{operator.unfinished_step.__name__} failed")
    for due in STEPS[operator.finished_steps : STEPS.index(step) + 1]:
        operator.unfinished_step = due
        due(operator)
        operator.finished_steps += 1
    operator.unfinished_step = None
