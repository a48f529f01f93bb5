"""A node repairs its own network settings, and reports what it cannot repair for as long as that lasts."""

import asyncio
import json

import pytest

from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.service_map_file import read_service_map
from manor.lithos.network.closed_ports import find_closed_ports
from manor.lithos.network.monitor import NetworkMonitor
from manor.lithos.network.peer_checks import plan_probes
from manor.model.network.service_map import ClusterNode, ServiceMap
from tests.lithos.network.lan import Lan
from tests.waiting import wait_until

pytestmark = pytest.mark.system

USUAL = "-A INPUT -m state --state ESTABLISHED -j ACCEPT;-A INPUT -i lo -j ACCEPT;-A INPUT -s 192.0.2.9 -j ACCEPT"
# Rules -> whether port 80 is closed deliberately, or to whom it is restricted; None if it is open.
IPTABLES = {
    "-A INPUT -j LOG": None,
    "-P INPUT DROP": False,
    "-A INPUT -s 192.0.2.0/24 -j ACCEPT;-A INPUT -i eth1 -j ACCEPT;-P INPUT DROP": "192.0.2.0/24, eth1",
    "-A INPUT -j REJECT;-A INPUT -p tcp --dport 80 -j ACCEPT": False,
    '-A INPUT -p udp --dport 80 -j ACCEPT;-A INPUT -m comment --comment "no -j ACCEPT" -j DROP': False,
    "-N own;-A INPUT -j own;-A own -p tcp -m multiport --dports 22,70:90 -j ACCEPT;-P INPUT DROP": None,
    "-N own;-A INPUT -j own;-A own -m addrtype --dst-type LOCAL -j RETURN;-A own -j DROP": None,
    "-A INPUT -i eth+ -j ACCEPT;-P INPUT DROP": None,
    "-A INPUT -s 192.0.2.8 -p tcp --dport 80 -j ACCEPT;-P INPUT DROP": None,
    "-A INPUT -s 192.0.2.8 -p tcp --dport 80 -j DROP": None,
    "-A INPUT -p tcp --dport 80 -j DROP": True,
}
NFTABLES = {
    "ip saddr 192.0.2.0/24 accept": "192.0.2.0/24",
    "tcp dport 8080 accept": False,
    "tcp dport { 22, 70-90 } accept": None,
    "iifname eth0 accept": None,
}


def test_which_rules_close_a_port(guest):
    with Lan(guest) as lan:
        host = lan.host("a")

        def verdict():
            closed = host.call(find_closed_ports, [("tcp", 80)])
            host.run("nft", "flush ruleset")
            return (closed[0].open_to or closed[0].is_deliberate) if closed else None

        for rules, expected in IPTABLES.items():
            host.run("sh", "-ec", f"iptables {USUAL};{rules}".replace(";", "; iptables "))
            assert verdict() == expected, rules
        chain = "type filter hook input priority 0; policy drop; iif lo accept; ct state established accept"
        for rule, expected in NFTABLES.items():
            host.run("nft", f"table inet own {{ chain arriving {{ {chain}; {rule}; }}; }}")
            assert verdict() == expected, rule


def test_settings_are_repaired_and_faults_end_with_their_cause(guest, tmp_path):
    ports = tmp_path / "ports.json"
    with Lan(guest) as lan:
        a, b = lan.node("a", **{"ingress-ports-file": str(ports)}), lan.node("b")
        lan.schedule["roles"] = {"shop": {"services": {"db": {"listen": [80], "networks": ["back"]}}}}
        for node in (a, b):
            node.call(node.machine.start)
        lan.publish()

        def settings():
            return a.run("sh", "-c", "ip route; sysctl net.ipv4.ip_forward; nft list chain ip manor nat_output; true")

        before = settings()
        for damage in (
            "ip route flush dev lo; ip route flush dev lr-vxlan; sysctl net.ipv4.ip_forward=0",
            "nft flush chain ip manor nat_output",
        ):
            a.run("sh", "-ec", damage)
            wait_until(lambda: settings() == before, damage)

        a.run("iptables", "-A", "INPUT", "-j", "REJECT")
        ports.write_text(json.dumps([{"service": "shop/db", "protocol": "tcp", "port": 80}]))
        (closed,) = wait_until(lambda: a.machine.status().network.closed_ports)
        assert closed.cause.startswith("iptables has `-A INPUT -j REJECT")
        a.run("sh", "-c", closed.remedy.split("`")[1])
        a.run("iptables", "-N", "other")  # a new chain triggers the check at once
        wait_until(lambda: not a.machine.status().network.closed_ports)
        a.run("iptables", "-F")
        assert (a.machine.log_dir / "master.log").read_text().count("deleted or flushed") == 1

        saved = tmp_path / "nftables.conf"
        saved.write_text("flush ruleset\n" + a.run("nft", "list table ip manor"))
        lan.schedule["roles"]["shop"]["services"]["db"]["listen"] = [80, 81]
        lan.publish()
        current = a.run("nft", "list set ip manor node_ports")
        assert current.count("tcp . ") == 2
        a.run("nft", "-f", str(saved))
        wait_until(lambda: a.run("nft", "list set ip manor node_ports").count("tcp . ") == 2, "the stale table")

        monitor = NetworkMonitor(MasterConfig())
        services = read_service_map(a.machine.root / "var/services.json")

        def unreachable_peers():
            a.call(asyncio.run, monitor.check_peers(services))
            return [fault.peer for fault in monitor.status(None).peer_faults]

        rule = ["ipproto", "tcp", "to", b.address, "dport", "61001-65534", "prohibit"]
        a.run("ip", "rule", "add", *rule)
        assert [unreachable_peers() for _ in range(3)] == [[], [], ["b"]]
        a.run("ip", "rule", "delete", *rule)
        assert unreachable_peers() == []


def test_a_node_probes_the_next_three_live_nodes():
    nodes = {f"n{n:03}": ClusterNode(address="192.0.2.1", subnet=n, dead=n == 0) for n in range(1000)}
    services = ServiceMap(version=1, node="n998", nodes=nodes, tunnel_port=61001)
    assert [probe.peer for probe in plan_probes(MasterConfig(), services)] == ["n999", "n001", "n002"]
