"""Two servers that have only public addresses and an MTU of 1280, in a network namespace of the test."""

import os
import subprocess

import pytest

from manor.deploy.packaging.deb import build_package
from manor.host.kernel import namespaces, netlink
from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import installed_tree
from tests.system.test_service_network import ROLES, SANDBOX, User, install_wireguard
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.example]


@pytest.mark.timeout(900)
def test_a_single_node_gets_a_peer_over_the_internet(tmp_path, monkeypatch):
    package, base = build_package(), installed_tree()
    monkeypatch.setattr("manor.cli.demo.cluster.NETWORKS", ["203.0.113.0/24"])

    def story():
        netlink.set_up("lo")
        with machines(2, base=base) as cluster:
            user = User(cluster, tmp_path, package)
            for step in (start_alone, fail_without_wireguard, forget_and_rotate, encrypt, forget_in_the_mesh):
                step(user)

    network = namespaces.new_network_namespace()
    try:
        namespaces.in_network_namespace(network, story)
    finally:
        os.close(network)


def start_alone(user):
    cluster = user.cluster
    for node in cluster.names:
        install_wireguard(cluster, node)
    cluster.run("node2", "ip", "route", "add", cluster.address("node1"), "dev", "eth0", "mtu", "1280")
    cluster.run("node1", "ip", "link", "set", "eth0", "mtu", "1280")
    subprocess.run([*cluster.ssh, "-O", "exit", "node1"])  # the shared connection has agreed on larger segments
    user.write({"etc/lithos/sandboxes/shop.yaml": SANDBOX, "etc/verwalter/scheduler/v1/roles.yaml": ROLES})
    assert "WireGuard" not in user.setup("node1", "--etc", "etc").stdout


def fail_without_wireguard(user):
    rules = "table ip closed { chain input { type filter hook input priority 0; iifname manor0 drop; }; }"
    user.cluster.run("node2", "nft", rules)
    output = user.setup("node2", status=1).stderr
    assert "10.212.0.2:22682 arrives from 10.212.0.1, but this machine drops it" in output
    assert "add --no-encrypt" in output and "manor0" not in user.cluster.run("node1", "ip", "link")
    assert not user.cluster.file("node2", "/etc/manor/cluster.key").exists()
    user.setup("node2", "--no-encrypt")
    user.cluster.run("node2", "nft", "delete table ip closed")
    user.deploy("v1")
    cross_overlay_in_one_piece(user, mtu=1230)


def forget_and_rotate(user):
    cluster = user.cluster
    cluster.run("node2", "systemctl", "stop", "cantal", "verwalter")
    user.manor("node", "forget", "node2", "--yes")
    user.manor("key", "rotate")
    assert "httpd" in cluster.run("node2", "ps", "ax")
    cluster.run("node2", "systemctl", "start", "cantal", "verwalter")
    wait_until(lambda: "httpd" not in cluster.run("node2", "ps", "ax"), user.describe)


def encrypt(user):
    """Both machines also have new host names, which the cluster ignores."""
    for node in user.cluster.names:
        user.cluster.run(node, "hostname", f"renamed-{node}")
    output = user.setup("node2", "--encrypt").stdout
    assert f"node2 10.212.0.2 (WireGuard at {user.cluster.address('node2')}:51821)" in output
    cross_overlay_in_one_piece(user, mtu=1170)
    assert list(user.service_map()["nodes"]) == ["node1", "node2"]


def forget_in_the_mesh(user):
    cluster = user.cluster
    cluster.run("node1", "systemctl", "stop", "cantal")
    cluster.run("node2", "systemctl", "start", "manor-sync")
    assert not cluster.file("node2", "/etc/manor/removed").exists(), "silence is no removal"
    cluster.run("node1", "systemctl", "start", "cantal")
    assert "httpd" in cluster.run("node2", "ps", "ax")
    cluster.run("node2", "systemctl", "stop", "cantal", "verwalter")
    user.manor("node", "forget", "node2", "--yes")
    cluster.run("node2", "systemctl", "start", "cantal", "verwalter")

    def has_stopped():
        cluster.run("node2", "systemctl", "start", "manor-sync")
        return "httpd" not in cluster.run("node2", "ps", "ax")

    wait_until(has_stopped, user.describe)
    assert cluster.run("node1", "wg", "show", "manor0", "allowed-ips").split()[1::2] == ["(none)"]


def cross_overlay_in_one_piece(user, *, mtu):
    def fragments():
        return int(user.cluster.run("node2", "nstat", "-asz", "IpFragCreates").split()[2])

    for node in user.cluster.names:
        wait_until(lambda node=node: f" mtu {mtu} " in user.cluster.run(node, "ip", "link", "show", "type", "vxlan"))
    wait_until(user.crosses_overlay, user.describe)
    before = fragments()
    wait_until(user.crosses_overlay, user.describe)
    assert fragments() - before < 100, "the download has over a thousand packets; gossip may add a few"
