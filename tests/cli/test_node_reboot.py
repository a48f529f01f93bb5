"""`manor node reboot` and `drain`, against the real scheduler on simulated machines with a virtual clock."""

import time
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.nodes import drain
from manor.cli.nodes import reboot as node_reboot
from manor.config.errors import ManorError
from manor.deploy.client import changes, wait
from manor.deploy.deployment.nodes.drain import describe_residents
from manor.deploy.provision.clusters import Host
from manor.deploy.provision.remote import RemoteFailed
from manor.host.kernel import pending_reboot
from manor.model.cluster_actions import DrainNode
from manor.model.responses import Leader, Status
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes
from manor.model.volumes.replication import PoolHealth
from tests.deploy.client.responses import decoding_method
from tests.verwalter.scheduler.inputs import members_of
from tests.verwalter.scheduler.simulated_cluster import answer_to, edit_input, running, settle, simulate

BOOT_MS = 40_000
WEB = {"web": {"instances": 2}}
DB = {"db": {"volumes": ["data"], "placement": {"require": ["host=n3"]}}}


class World(wait.Clock):
    """The saved cluster, its agents, the display and the clock."""

    def __init__(self, daemons, count):
        release = {"daemons": {name: {"image": "shop.1"} for name in daemons}, "role": {"daemons": daemons}}
        cluster = {"nodes": {"n": {"count": count, "capacity": {"cpu": 1}}}, "runtime": {"shop": {"v1": release}}}
        self.play = simulate("schema: 1\nroles: {}", msgspec.yaml.encode(cluster).decode())
        settle(self.play)
        self.file = SimpleNamespace(hosts=[Host(login=name, name=name, address="") for name in self.play.machines])
        self.agent = self.any_agent = lambda *_: self
        self.lines = []
        self.say = self.lines.append
        self.interrupted = {}  # node -> what ran there when it was rebooted
        self.mode_at_reboot = {}
        self.never_returns = None
        self.refusal = ""
        self.broken = None

    def node(self, login, text):
        self.say(f"{login}: {text}")

    def sleep(self, _):
        self.play.now += 1000
        for name, machine in self.play.machines.items():
            if machine.off_since and self.play.now - machine.off_since > BOOT_MS and name != self.never_returns:
                machine.off_since = None
        self.play.round()

    def now(self):
        return self.play.now / 1000

    @decoding_method
    def get(self, path):
        if path == "/v1/status":
            return Status(leader=Leader(hostname="n1"))
        if path == "/v1/schedule":
            return {"data": self.play.schedule}
        nodes = self.play._input()["nodes"]
        for name, node in nodes.items():
            if node.get("report"):
                node["report"]["boot_id"] = str(name in self.interrupted)
        return describe_nodes(members_of(nodes), Schedule(self.play.schedule))

    def send_action(self, action):
        return answer_to(self.play, **action)

    def remote(self, host):
        return SimpleNamespace(run=lambda script, **_: self._run(host.name, script))

    def _run(self, name, script):
        machine = self.play.machines[name]
        if machine.off_since:
            raise RemoteFailed("no route to host")
        if "boot_id" in script:
            return str(name in self.interrupted)
        if "systemctl reboot" in script and not self.refusal:
            self.interrupted[name] = sorted(machine.instances)
            self.mode_at_reboot[name] = self.modes()[name]
            machine.instances.clear()
            machine.off_since = self.play.now
        return self.refusal

    def prove(self, cluster, hosts, display):
        if hosts[0].name == self.broken and self.broken in self.interrupted:
            raise ManorError("no container starts")

    def modes(self):
        return {name: node["mode"]["mode"] for name, node in self.get("/v1/nodes").items()}

    def reboot(self, *names, **options):
        hosts = [host for host in self.file.hosts if host.name in names or not names]
        node_reboot.RollingReboot(self, self, 120, confirmed=True, **options).run(hosts)


@pytest.fixture
def cluster(monkeypatch):
    def make(daemons, count=3):
        world = World(daemons, count)
        changes.clear()
        monkeypatch.setattr(wait, "clock", world)
        monkeypatch.setattr(node_reboot, "stores_copy", lambda remote: False)
        monkeypatch.setattr(node_reboot, "prove_nodes", world.prove)
        return world

    return make


def test_only_what_was_announced_is_interrupted(cluster):
    world = cluster(WEB | DB | {"mail": {"placement": {"require": ["host=n2"]}}})
    world.reboot()
    assert world.lines[:3] == [
        "rebooting n2, then n3, then n1",
        "pauses while n2 reboots: shop/mail (its placement allows no other active node)",
        "pauses while n3 reboots: shop/db (its volume is there)",
    ]
    assert world.interrupted == {"n1": [], "n2": ["shop/mail-a.0"], "n3": ["shop/db-a.0"]}
    assert set(world.modes().values()) == {"active"}
    assert [one.ready_at <= world.play.now for one in running(world.play).values()] == [True] * 4


def test_a_replica_that_cannot_leave_loses_its_traffic_first(cluster):
    world = cluster({"web": {"instances": 3, "placement": {"max-per-node": 1}}})
    world.reboot("n2")
    assert "no service pauses" in world.lines
    assert world.mode_at_reboot == {"n2": "maintenance"}
    assert ("n2", "shop/web-a.0") in running(world.play)


@pytest.mark.parametrize(("count", "notice"), [(1, "shop/web (no other node is active)"), (2, "rebalancing starts")])
def test_small_clusters(cluster, count, notice):
    world = cluster(WEB, count)
    world.reboot()
    assert len(world.interrupted) == count
    assert notice in "\n".join(world.lines)


@pytest.mark.parametrize(("fault", "cause"), [("never_returns", "no route to host"), ("broken", "no container starts")])
def test_the_first_failure_ends_it_and_the_database_runs_without_an_operator(cluster, fault, cause):
    world = cluster(WEB | DB | {"agent": {"instances": {"per-node": 1}}})
    setattr(world, fault, "n3")
    with pytest.raises(ManorError, match=cause):
        world.reboot()
    told = changes.describe()
    assert {"n2 is rebooted, tested and active", "n1 was not rebooted"} < set(told)
    assert "n3 takes no instances until you run `manor node activate n3`" in told
    assert list(world.interrupted) == ["n2", "n3"]
    assert world.modes() == {"n1": "active", "n2": "active", "n3": "drain"}
    world.never_returns = None
    for _ in range(20):
        world.sleep(1)
    assert ("n3", "shop/db-a.0") in running(world.play)


def test_a_machine_that_refuses_to_reboot(cluster):
    world = cluster(WEB)
    world.refusal = "Operation inhibited"
    with pytest.raises(ManorError, match="n2: it has not shut down: Operation inhibited"):
        world.reboot()


def test_a_pause_that_was_not_announced_needs_force(cluster):
    world = cluster({name: {"resources": {"cpu": 1}} for name in "abc"})
    with pytest.raises(ManorError, match=r"n2 was not rebooted: no other node takes shop/. \(.*no room.*--force"):
        world.reboot()
    assert world.interrupted == {}
    assert world.modes()["n2"] == "active"
    world.reboot("n2", force=True)
    assert list(world.interrupted) == ["n2"]


def test_a_service_is_not_moved_away_from_its_host_path(cluster):
    world = cluster({"files": {}})

    def mount_a_path(document):
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                instance["writes_to_host"] = True

    edit_input(world.play, mount_a_path)
    with pytest.raises(ManorError, match="shop/files would move away from the host paths"):
        world.reboot()
    assert world.interrupted == {}


def test_an_ingress_that_does_not_come_back_stops_it(cluster):
    world = cluster(WEB)

    def take_the_port(document):
        for name in world.interrupted:
            document["nodes"][name]["report"]["ingress"] = {"faults": [{"text": "port 80 is in use", "port": "80/tcp"}]}

    edit_input(world.play, take_the_port)
    with pytest.raises(ManorError, match="port 80 is in use"):
        world.reboot()
    assert list(world.interrupted) == ["n2"]


def test_the_majority_is_kept(cluster):
    world = cluster(WEB)
    world.play.machines["n3"].off_since = world.play.now - 60_000
    with pytest.raises(ManorError, match="no majority; first bring back n3"):
        world.reboot("n2")
    assert world.modes()["n2"] == "active"


def test_a_drain_returns_when_the_others_are_gone_and_names_what_stays(cluster):
    world = cluster({"web": {"instances": 6}} | DB)
    node_reboot.change_node(world, DrainNode(node="n3"))
    assert describe_residents(drain.wait_for_moves(world, "n3")) == "shop/db (its volume is there)"
    assert list(world.play.machines["n3"].instances) == ["shop/db-a.0"]


def test_a_drain_waits_for_the_successor_of_a_service_that_stops_first(cluster):
    world = cluster({"beat": {"update-order": "stop-first"}})
    (node,) = (name for name, machine in world.play.machines.items() if machine.instances)
    successor = {"state": "starting"}

    def report(document):
        for name in document["nodes"].keys() - {node}:
            for instance in document["nodes"][name]["report"]["instances"].values():
                instance.update(successor)

    edit_input(world.play, report)
    node_reboot.change_node(world, DrainNode(node=node))
    # A second command, which has not seen the service leave, waits too.
    for _ in range(2):
        with pytest.raises(ManorError, match="shop/beat to be ready on another node"):
            drain.wait_for_moves(world, node, within_s=30)
    successor.update(state="failed", error="exited with code 3")
    with pytest.raises(ManorError, match=f"shop/beat has left {node}, but does not start: exited with code 3"):
        drain.wait_for_moves(world, node)
    successor.clear()
    assert drain.wait_for_moves(world, node) == []


def test_a_kernel_is_pending_until_the_next_boot(tmp_path, monkeypatch):
    for directory in ("boot", "run"):
        (tmp_path / directory).mkdir()
    assert not pending_reboot.is_reboot_pending(tmp_path)
    (tmp_path / "boot/vmlinuz-6.1.0-41-amd64").touch()
    assert pending_reboot.is_reboot_pending(tmp_path)
    monkeypatch.setattr(pending_reboot, "time", SimpleNamespace(time=lambda: time.time() + 100))
    monkeypatch.setattr(pending_reboot, "boottime", lambda: 10)
    assert not pending_reboot.is_reboot_pending(tmp_path)
    (tmp_path / "run/reboot-required").touch()
    assert pending_reboot.is_reboot_pending(tmp_path)


def test_an_interruption_needs_no_leader_while_one_of_two_nodes_is_down(cluster, monkeypatch):
    world = cluster(WEB, 2)

    def interrupt(*_):
        world.send_action = lambda *_: pytest.fail("this action would wait for a leader")
        raise KeyboardInterrupt

    monkeypatch.setattr(node_reboot.RollingReboot, "_reboot", interrupt)
    with pytest.raises(KeyboardInterrupt):
        world.reboot("n2")
    assert world.modes()["n2"] == "drain"


def test_a_storage_node_that_no_report_names_is_not_taken_down_as_the_second(cluster, monkeypatch):
    world = cluster(WEB)
    monkeypatch.setattr(node_reboot, "stores_copy", lambda remote: True)
    monkeypatch.setattr(node_reboot, "observe_pool", lambda remotes: PoolHealth(down=["n1"]))
    with pytest.raises(ManorError, match="the copy on n1 is missing"):
        world.reboot("n2", force=True)
    assert world.interrupted == {}
