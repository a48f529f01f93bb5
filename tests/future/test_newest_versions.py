"""Everyday work with Debian unstable on the nodes, and the newest Python on the client. The tests share one cluster."""

import json
import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.data.storage.testbed import StorageBed
from tests.deploy.compose.applications import orders
from tests.deploy.compose.applications.images import stand_ins
from tests.deploy.compose.deployment import DOMAIN, bare_nodes
from tests.future.nodes import adapt_to_this_kernel, unstable_tree
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(3600)]

WAIT_S = 300
ORDERS_PORT = 8002  # the ledger has its usual one
NTFY_PORT = 2586
ALERTS = 50
CUSTOMERS = 6
# On a busy machine, RabbitMQ takes minutes to start, and its own health check starts a second Erlang each time.
PRODUCTION = f"""
services:
  nginx:
    ports: !override ["{ORDERS_PORT}:80"]
    x-manor:
      domains: ["{DOMAIN}:80"]
  rabbitmq:
    healthcheck:
      test: busybox nc 127.0.0.1 5672 -e busybox true
volumes:
  rabbitmq:
    x-manor:
      backup: false
"""
# ssh prints the banner, and warns that this key exchange is not post-quantum.
SFTP_SERVER = """
useradd --create-home --password '*' offsite
echo "$1" > /home/offsite/keys
echo 'Permission denied to strangers. Your quota is 1 TB.' > /etc/banner
systemd-run --unit=offsite --service-type=notify /usr/sbin/sshd -D -f /dev/null -p 2222 -o PidFile=none \
    -o AuthorizedKeysFile=keys -o 'Subsystem=sftp internal-sftp' -o Banner=/etc/banner \
    -o KexAlgorithms=curve25519-sha256
"""
# As dpkg does it.
REPLACE_LIBC = """
libc=$(readlink -f /lib/*-linux-gnu/libc.so.6)
cp -a "$libc" "$libc.new"
mv "$libc.new" "$libc"
rm -f /run/manor-reboot-required
"""
# What follows an update, and the units that may keep the old library.
CEPH = {"manor-ceph-mon", "manor-ceph-osd"}
RUN_TRIGGERS = "dpkg-trigger --by-package=libc6 --no-await ldconfig && dpkg --triggers-only --pending"
AFTER_AN_UPDATE = {
    "dpkg": (RUN_TRIGGERS, CEPH | {"cantal", "lithos", "verwalter", "manor-backup", "manor-storage"}),
    "needrestart": ("needrestart -l -r a 2>&1", CEPH),
}


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with bare_nodes(tmp_path_factory.mktemp("user"), 3, unstable_tree(), adapt_to_this_kernel) as user:
        user.program = os.environ["MANOR_FUTURE_CLIENT"]
        user.set_up()
        yield user


@pytest.fixture(scope="module")
def project(user):
    """examples/orders, deployed with a domain."""
    project = orders.checkout(user.directory / "orders")
    with open(project / ".env", "a") as variables:
        variables.write("COMPOSE_FILE=compose.yaml:production.yaml\n")
    (project / "production.yaml").write_text(PRODUCTION)
    with stand_ins(user.directory):
        user.manor(project, "deploy")
        yield project


@pytest.fixture(scope="module")
def storage(user):
    """The ledger, deployed on a replicated volume."""
    bed = StorageBed(user.cluster, user.directory, with_databases=False)
    bed.user = user
    bed.enable()
    bed.deploy()
    bed.wait_until_healthy()
    return bed


def sites(user):
    return [orders.Site(user.cluster.address(node), ORDERS_PORT) for node in user.cluster.names]


def failures(requests):
    assert requests
    return [request for request in requests if request.error]


def test_setup_leaves_a_cluster_that_the_doctor_accepts(user):
    packages = ("python3", "systemd", "openssh-server", "nginx", "buildah", "restic", "ceph-mon", "ntfy", "needrestart")
    print(user.cluster.run("node1", "dpkg-query", "--show", *packages))
    user.manor(user.directory, "doctor", "--cluster=default")
    for node in user.cluster.names:
        assert user.cluster.run(node, "systemctl", "--failed", "--no-legend") == ""


def test_status_names_the_node_whose_daemons_run_an_old_libc(user):
    """No node runs Ceph yet."""
    user.cluster.run("node1", "sh", "-ec", RUN_TRIGGERS)
    user.cluster.run("node2", "sh", "-ec", REPLACE_LIBC + RUN_TRIGGERS)

    def advised_nodes():
        return re.findall("manor node reboot (.*)", user.manor(user.directory, "status", status=None))

    nodes = wait_until(advised_nodes, "the advice", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert nodes == ["node2"]


def test_a_node_builds_a_dockerfile(user):
    project = user.directory / "built"
    project.mkdir(exist_ok=True)
    shutil.copy(shutil.which("busybox"), project)
    (project / "Dockerfile").write_text(
        'FROM scratch\nCOPY busybox /bin/\nRUN ["/bin/busybox", "--install", "/bin"]\n'
        'RUN mkdir /www && expr 6 "*" 7 > /www/index.html\nCMD ["httpd", "-f", "-p", "8001", "-h", "/www"]\n'
    )
    (project / "compose.yaml").write_text("services:\n  web: {build: ., init: true, ports: ['8001:8001']}\n")
    assert "building on node" in user.manor(project, "deploy", "--builder=node")
    assert orders.Site(user.cluster.address("node2"), 8001).request("/") == b"42\n"
    user.manor(project, "down", "--yes")


def test_a_large_outage_reaches_ntfy(user):
    cluster = user.cluster
    server = orders.Site(cluster.address("node1"), NTFY_PORT)
    cluster.run("node1", "systemd-run", "ntfy", "serve", f"--listen-http=:{NTFY_PORT}")
    wait_until(lambda: server.request("/v1/health"), "ntfy", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert "accepted a test" in user.manor(user.directory, "alerts", "add", f"ntfy://{server.address}:{NTFY_PORT}/ops")

    series = [f'label_replace(vector(1), "shop", "{number}", "", "")' for number in range(ALERTS)]
    summary = "shop {{ $labels.shop }}: " + "Bestellungen können nicht ausgeführt werden. " * 4
    rule = {"alert": "Outage", "expr": " or ".join(series), "annotations": {"summary": summary}}
    rules = user.directory / "etc/cantal/rules"
    rules.mkdir(parents=True, exist_ok=True)
    (rules / "outage.yaml").write_text(json.dumps({"groups": [{"name": "outage", "rules": [rule]}]}))
    user.set_up()

    def notifications():
        messages = map(json.loads, server.request("/ops/json?poll=1").splitlines())
        return [message for message in messages if "ausgeführt" in message["message"]]

    arrived = wait_until(notifications, "the notification", within_s=WAIT_S, tolerate=NODE_ERRORS)
    assert int(re.search(r"FIRING:(\d+)", arrived[0]["title"])[1]) >= ALERTS


def test_the_ordinary_project_is_served_over_https_and_updated_under_traffic(user, project):
    user.wait_for_version(1)
    orders.set_version(project, 2)
    with orders.traffic(sites(user), "update", per_second=2, customers=CUSTOMERS) as requests:
        user.manor(project, "deploy")
        user.wait_for_version(2)
    print(f"{len(requests)} requests, longest wait {max(request.wait_s for request in requests):.1f} s")
    assert failures(requests) == [], user.manor(project, "logs", "--tail=50", status=None)
    assert orders.lost(sites(user)[0], requests) == []


def test_a_backup_to_a_talkative_sftp_server_restores(user, project):
    cluster = user.cluster
    key = user.directory / "offsite"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    cluster.run("node3", "sh", "-ec", SFTP_SERVER, "sh", key.with_suffix(".pub").read_text())
    host_key = cluster.run("node3", "ssh-keygen", "-y", "-f", "/etc/ssh/ssh_host_ed25519_key")
    known_hosts = user.directory / "known_hosts"
    known_hosts.write_text(f"[{cluster.address('node3')}]:2222 {host_key}")
    location = f"sftp://offsite@{cluster.address('node3')}:2222//home/offsite/repository"
    enabled = user.manor(project, "backup", "enable", location, f"--ssh-key={key}", f"--known-hosts={known_hosts}")
    assert "created the repository" in enabled

    site = sites(user)[0]
    site.order("saved", with_attachment=True)
    user.manor(project, "backup", "now", "orders")
    site.order("later", with_attachment=True)
    user.manor(project, "backup", "restore", "orders", "--yes")
    assert {order["item"] for order in site.orders()} & {"saved", "later"} == {"saved"}
    assert site.request("/media/saved") == orders.attachment_of("saved")
    with pytest.raises(OSError, match="404"):
        site.request("/media/later")


@pytest.mark.parametrize("program", AFTER_AN_UPDATE)
def test_an_update_of_libc_on_all_nodes_at_once_fails_no_request(user, project, storage, program):
    command, kept_units = AFTER_AN_UPDATE[program]
    cluster = user.cluster

    def pids(pattern):
        return {(node, pid) for node in cluster.names for pid in cluster.run(node, "pgrep", "-f", pattern).split()}

    def update(node):
        output = cluster.run(node, "sh", "-ec", REPLACE_LIBC + command, timeout_s=WAIT_S)
        assert cluster.file(node, "/run/manor-reboot-required").exists()
        return output

    def outdated_units(node):
        listed = cluster.run(node, "needrestart", "-l", "-b")
        return set(re.findall(r"(?m)^NEEDRESTART-SVC: (manor.*|lithos|cantal|verwalter)\.service", listed))

    def are_others_restarted():
        for node in cluster.names:
            if not CEPH <= outdated_units(node) <= kept_units:
                raise ValueError(f"{node}: {outdated_units(node)}")
        return True

    ceph = pids("^/usr/bin/ceph-")
    holder = storage.holder()
    ledger = storage.runs_app(holder)
    with (
        orders.traffic(sites(user), program, per_second=5, customers=CUSTOMERS) as requests,
        storage.traffic.running(),
        ThreadPoolExecutor() as pool,
    ):
        print(*pool.map(update, cluster.names))
        wait_until(are_others_restarted, "the new library", within_s=WAIT_S, tolerate=NODE_ERRORS)
        wait_until(
            lambda: "reboot" in user.manor(user.directory, "status", status=None),
            "the advice",
            within_s=WAIT_S,
            tolerate=NODE_ERRORS,
        )
        storage.wait_until_healthy()
        storage.check()
    assert failures(requests) == [], user.manor(project, "logs", "--tail=50", status=None)
    assert orders.lost(sites(user)[0], requests) == []
    assert pids("^/usr/bin/ceph-") == ceph
    assert storage.runs_app(holder) == ledger


def test_a_replicated_volume_survives_its_node(storage):
    with storage.traffic.running():
        storage.check()
        first = storage.holder()
        with storage.powered_off(first):
            storage.check()
            assert storage.holder() != first
        storage.wait_until_healthy()
        storage.check()
