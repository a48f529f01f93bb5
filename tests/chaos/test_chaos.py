"""`make test-chaos`: a short run with a fixed seed, then one planted defect per invariant, all on one cluster."""

import contextlib
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from manor.cli.demo.compose_example import PORT as COUNTER_PORT
from manor.http.client import Client
from manor.model.release import MAX_WAIT_S
from tests.chaos import faults, invariants, operators, pauses, plan
from tests.chaos.plan import Episode, Fault
from tests.chaos.run import describe, start_run
from tests.chaos.testbed import open_testbed
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.chaos,
]

MIXED_FAULTS = Path(__file__).with_name("mixed_faults.yaml")
HARMLESS = Fault("packet_loss", "node3", seconds=3, target=1)
ROLES_FILE = "verwalter/scheduler/v1/roles.yaml"
UPGRADE_DURING_A_BROKEN_DEPLOYMENT = [
    Fault("edit_bad_config", "node3", seconds=10.9, target=ROLES_FILE),
    Fault("deploy_broken", "node2"),
    Fault("upgrade", "node1", kill_after=3.3),
    Fault("edit_bad_config", "node2", seconds=3.8, target=ROLES_FILE),
]


@pytest.fixture(scope="module")
def started():
    with open_testbed() as bed, start_run(bed) as run:
        yield run


@pytest.fixture
def run(started):
    assert not started.wait_for_none(invariants.divergence, time.time() + 120)
    started.began = time.time()
    return started


def assert_survives(run, episode):
    violations = run.play(episode)
    assert not violations, describe(run, episode, violations)


def test_random_faults_violate_no_invariant(run):
    assert_survives(run, plan.load(MIXED_FAULTS)[0])
    assert_survives(run, Episode(2, UPGRADE_DURING_A_BROKEN_DEPLOYMENT))
    assert run.injected.total() >= 15 and run.totals["acknowledged rows"] > 100


def test_a_job_outlives_its_verwalter_and_keeps_its_result(run):
    def long_job():
        at, node, name, *_ = (run.bed.ledger / "starts").read_text().splitlines()[-1].split()
        return name == "tick" and float(at) > requested + 1 and 1 < time.time() - float(at) < 10 and node

    (run.bed.ledger / "long").touch()
    requested = time.time()
    node = wait_until(long_job, "a long job", within_s=240, tolerate=NODE_ERRORS)
    (run.bed.ledger / "long").unlink()
    began = time.time()
    assert_survives(run, Episode(1, [Fault("kill_daemon", node, target="verwalter")]))

    def result():
        return re.search(f"tick on {node} (done|failed)", run.bed.timeline.excerpt(began, time.time()))

    assert wait_until(result, "its result", tolerate=NODE_ERRORS)[1] == "done"


def test_setup_finishes_an_upgrade_that_a_power_loss_interrupted(run):
    node = run.bed.nodes["node1"]
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(operators.upgrade, run, node, Fault("upgrade", node.name))
        wait_until(
            lambda: "half-installed" in node.run("dpkg", "--status", "manor"),
            "dpkg unpacks",
            within_s=300,
            tolerate=NODE_ERRORS,
        )
        faults.power_loss(run, node, Fault("power_loss", node.name))
        upgrade.result()
    assert "setup" in run.operators.unfinished
    assert_survives(run, Episode(1, [HARMLESS]))
    assert "install ok installed" in node.run("dpkg", "--status", "manor")


@contextlib.contextmanager
def starting_after(node, daemon, command):
    path = f"/etc/systemd/system/{daemon}.service.d/slow.conf"
    node.path(path).parent.mkdir(exist_ok=True)
    node.path(path).write_text(f"[Service]\nExecStartPre=sh -c '{command}'\n")
    node.run("sync", "--file-system", "/")
    try:
        yield
    finally:
        node.run("sh", "-c", f"rm {path}; touch /run/go; sync --file-system /; systemctl daemon-reload")


def test_a_booting_node_serves_while_its_cantal_is_still_starting(run):
    node = run.bed.nodes["node3"]
    with starting_after(node, "cantal", "until [ -e /run/go ]; do sleep 0.2; done"):
        faults.power_loss(run, node, Fault("power_loss", node.name))
        wait_until(lambda: not list(invariants.divergence(run)), "the cluster recovers", tolerate=NODE_ERRORS)
        assert "ActiveState=activating" in node.run("systemctl", "show", "cantal")


def test_an_upgrade_restarts_no_container_if_the_daemons_start_slowly(run):
    node, before = run.bed.nodes["node1"], run.observer.sample().instances
    delay = "sleep 17"  # `node-dead` is 15 s
    with starting_after(node, "cantal", delay), starting_after(node, "verwalter", delay):
        with run.condition("upgrade"):
            node.run("/var/lib/dpkg/info/manor.postinst", "configure", "1.0")
        assert not run.wait_for_none(invariants.divergence, time.time() + 120)
    assert set(run.observer.sample().instances) == set(before)


def test_a_dead_node_whose_cantal_returns_first_keeps_its_database_and_balancer(run):
    node, services = run.bed.nodes["node1"], ("database/postgres", "balancer/nginx")
    before = {one for one in run.observer.sample().instances if one.service in services}

    def state():
        return run.bed.book.verwalter("node2").get("/v1/nodes")["node1"]["state"]

    for command, wanted in [
        ("stop cantal verwalter", "dead"),
        ("start cantal", "unmanaged"),
        ("start verwalter", "alive"),
    ]:
        node.run("systemctl", *command.split())
        wait_until(lambda wanted=wanted: state() == wanted, f"node1 is {wanted}", tolerate=NODE_ERRORS)
    assert not run.wait_for_none(invariants.divergence, time.time() + 120)
    assert {one for one in run.observer.sample().instances if one.service in services} == before


def test_the_leader_follows_the_instances_of_a_node_that_only_a_follower_reaches(run):
    book = run.bed.book
    leader = book.leader()
    hidden = min(set(run.observer.sample().hosts("counter/web")) - {leader})

    def known():
        return book.verwalter(leader).get("/v1/nodes")[hidden]

    def restarts_of_ready():
        instances = (known()["report"] or {}).get("instances") or {}
        return [one["restarts"] for name, one in instances.items() if "counter/web" in name and one["state"] == "ready"]

    before = wait_until(restarts_of_ready, "a report", within_s=60, tolerate=NODE_ERRORS)
    with run.condition("network"), run.bed.network.losing([(leader, hidden), (hidden, leader)], 100):
        faults.kill_container(run, run.bed.nodes[hidden], Fault("kill_container", hidden, target="counter/web"))
        wait_until(
            lambda: sum(restarts_of_ready()) > sum(before),
            "the leader sees the restart",
            within_s=60,
            tolerate=NODE_ERRORS,
        )
        assert known()["state"] != "alive" or book.leader([leader]) != leader


@pytest.mark.parametrize("hears_leader", [False, True])
def test_a_node_that_only_a_follower_reaches_gets_new_schedules(run, hears_leader):
    book = run.bed.book
    leader = wait_until(book.leader, "a leader", within_s=60, tolerate=NODE_ERRORS)
    hidden = min(set(run.bed.nodes) - {leader})
    link = (hidden, leader) if hears_leader else (leader, hidden)
    with run.condition("network"), run.bed.network.losing([link], 100):
        later_ms = (time.time() + 1) * 1000  # the cron job changes the schedule every few seconds
        wait_until(
            lambda: book.verwalter(hidden).get("/v1/schedule")["timestamp"] > later_ms,
            "a new schedule arrives",
            within_s=60,
            tolerate=NODE_ERRORS,
        )


def test_a_pause_delays_requests_on_every_node(run):
    with pauses.paused_store(run.bed):
        waiting = [pauses.send_waiting_request(node) for node in run.bed.nodes.values()]
    assert [pauses.read_status(connection) for connection in waiting] == [200] * 3


@pytest.mark.parametrize("lost", ["the leader", "the store's node"])
def test_no_connection_waits_beyond_the_limit_after_a_power_loss_in_a_pause(run, lost):
    leader = wait_until(run.bed.book.leader, "a leader", within_s=60, tolerate=NODE_ERRORS)
    (store,) = run.observer.sample().hosts("counter/store")
    victim = run.bed.nodes[leader if lost == "the leader" else store]
    with pauses.paused_store(run.bed), ThreadPoolExecutor() as pool:
        waiting = [pauses.send_waiting_request(node) for node in run.bed.nodes.values() if node is not victim]
        began = time.monotonic()
        outage = pool.submit(faults.power_loss, run, victim, Fault("power_loss", victim.name, seconds=MAX_WAIT_S))
        assert [pauses.read_status(connection) for connection in waiting] == [503] * 2
        assert time.monotonic() - began < MAX_WAIT_S + 3
        outage.result()
    assert not run.wait_for_none(invariants.divergence, time.time() + 120)


def test_the_network_and_disk_faults_have_their_effect(run):
    first, second = run.bed.nodes["node1"], run.bed.nodes["node2"]

    def ping_ms():
        output = subprocess.run(first.enter("ping", "-c2", "-W3", second.address), capture_output=True, text=True)
        return min(map(float, re.findall(r"time=([\d.]+)", output.stdout)), default=None)

    with run.condition("network"), run.bed.network.delaying(second, 400):
        assert ping_ms() >= 290
    (store,) = run.observer.sample().hosts("counter/store")
    with run.condition("network"), run.bed.network.delaying(run.bed.nodes[store], 20):
        for node in run.bed.nodes.values():  # a delay loses no service traffic
            assert Client(f"{node.address}:{COUNTER_PORT}").ask("GET", "/").status == 200
    with run.condition("network"), run.bed.network.losing([("node2", "node1")]):
        assert ping_ms() is None
    with run.condition("disk", second):
        second.fill_disk()
        with pytest.raises(OSError, match="No space left"):
            second.path("/probe").write_bytes(bytes(50_000_000))
        for name in ("/filler", "/probe"):
            second.path(name).unlink(missing_ok=True)
        second.run("sync", "--file-system", "/")
        second.break_disk()
        with pytest.raises(OSError, match="Read-only"):
            second.path("/probe").touch()
        faults.power_loss(run, second, Fault("power_loss", "node2"))
    second.path("/unsynced").write_text("lost")
    faults.power_loss(run, second, Fault("power_loss", "node2"))
    assert not second.path("/unsynced").exists() or second.path("/unsynced").read_text() != "lost"


@contextlib.contextmanager
def firewall_blocks_a_service(run, node):
    rule = "type filter hook output priority -200; ip daddr 10.213.0.0/16 drop;"
    node.run("nft", f"table ip planted {{ chain out {{ {rule} }}; }}")
    since = time.time()
    wait_until(
        lambda: any(not one.ok and one.at > since for one in run.traffic.requests),
        "a failure",
        within_s=60,
        tolerate=NODE_ERRORS,
    )
    node.run("nft", "delete table ip planted")
    yield HARMLESS


@contextlib.contextmanager
def site_acknowledges_without_writing(run, node):
    with contextlib.ExitStack() as stack:
        for one in run.bed.nodes.values():
            stack.enter_context(faults.site_bug(run, one, "forget"))
        yield HARMLESS


@contextlib.contextmanager
def migration_is_started_again(run, node):
    for _ in range(2):
        node.run("lithos_cmd", "--batch", "site", "migrate")
    yield HARMLESS


@contextlib.contextmanager
def lithos_loses_its_log(run, node):
    node.run("mount", "--bind", "/dev/null", "/var/log/lithos/master.log")
    node.run("systemctl", "restart", "lithos")
    since = time.time()
    wait_until(
        lambda: run.observer.between(since, time.time()) or None,
        "a sample from before the fault",
        within_s=60,
        tolerate=NODE_ERRORS,
    )
    yield Fault("kill_container", node.name, seconds=8, target="balancer/nginx")
    node.run("umount", "--lazy", "/var/log/lithos/master.log")
    node.run("systemctl", "restart", "lithos")


@contextlib.contextmanager
def verwalter_is_not_restarted(run, node):
    node.run("systemctl", "stop", "verwalter")
    yield HARMLESS
    node.run("systemctl", "start", "verwalter")


@contextlib.contextmanager
def mount_is_left_behind(run, node):
    node.run("mount", "-t", "tmpfs", "planted", "/mnt")
    yield HARMLESS
    node.run("umount", "/mnt")


@pytest.mark.parametrize(
    ("invariant", "defect", "message"),
    [
        (1, firewall_blocks_a_service, "for 10 s, although it could use"),
        (2, site_acknowledges_without_writing, "acknowledged rows are missing"),
        (3, migration_is_started_again, "migrate ran for"),
        (4, lithos_loses_its_log, "without a logged cause"),
        (6, mount_is_left_behind, "mounts"),
        (5, verwalter_is_not_restarted, "8379"),
    ],
)
def test_a_planted_defect_is_found(run, invariant, defect, message):
    node = run.bed.nodes[max(run.observer.sample().hosts("site/web"))]
    with defect(run, node) as fault:
        violations = run.play(Episode(1, [fault]), recover_within_s=3)
    assert any(one.invariant == invariant and message in one.message for one in violations), violations
