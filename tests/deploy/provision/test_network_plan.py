"""The choice of addresses, with the real probe between network namespaces that imitate rented servers."""

import contextlib
import subprocess
from dataclasses import replace

import pytest

from manor.cli.doctor.cluster import check_encryption, lost_addresses, stale_endpoints
from manor.deploy.provision import network_plan
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.network_plan import NetworkPlan, NetworkPlanner
from manor.deploy.provision.node_state import NodeState, Peer
from manor.deploy.provision.preflight import FACTS_SCRIPT, parse_facts
from manor.deploy.provision.record import Member, NetworkChoice, Record
from manor.deploy.provision.survey import Survey
from manor.deploy.provision.wireguard_peer import WireguardPeer

pytestmark = pytest.mark.system

PUBLIC = {"a": "203.0.113.1", "b": "203.0.113.2"}
PRIVATE = {"a": "10.0.0.1", "b": "10.0.0.2"}
BEHIND_NAT = {"a": "172.31.0.1", "b": "172.31.0.2"}
SSH = """#!/bin/sh
option=$1
while [ "$1" != -- ]; do shift; done
read -r pid address < "$0.$2"
[ "$option" != -G ] || exec echo "hostname $address"
exec nsenter -n -t "$pid" sh -c "$3"
"""


class Servers:
    """The machines a and b, and a router. Each has a docker0 with the same address."""

    def __init__(self, directory, stack):
        ssh = directory / "enter"
        ssh.write_text(SSH)
        ssh.chmod(0o755)
        self.cluster = Cluster("test", directory, ClusterFile(ssh=str(ssh)))
        self.pids = {}
        for name in ("router", *PUBLIC):
            command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
            holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            holder.stdout.readline()
            self.pids[name] = holder.pid
            (directory / f"enter.{name}").write_text(f"{holder.pid} {PUBLIC.get(name)}\n")
            self.run(name, "ip link set lo up; ip link add docker0 up type bridge; ip a add 172.17.0.1/16 dev docker0")
        self.run("router", "sysctl -qw net.ipv4.ip_forward=1; ip address add 192.0.2.254/32 dev lo")

    def run(self, name, script):
        subprocess.run(["nsenter", "-n", "-t", str(self.pids[name]), "sh", "-ec", script], check=True)

    def connect(self, link, addresses, route="default"):
        for name, address in addresses.items():
            port = f"{link}{name}"
            self.run("router", f"ip link add {port} up type veth peer {link} netns {self.pids[name]}")
            self.run(name, f"ip link set {link} up; ip address add {address}/32 dev {link}")
            self.run(name, f"ip route add {route} via 192.0.2.254 dev {link} onlink")
            self.run("router", f"ip route add {address} dev {port}")

    def add_rule(self, name, hook, rule, kind="filter"):
        self.run(name, f"nft 'table ip test {{ chain {hook} {{ type {kind} hook {hook} priority 0; {rule}; }}; }}'")

    def connect_through_nat(self):
        self.connect("eth0", BEHIND_NAT)
        self.add_rule("router", "forward", "ct status dnat accept; drop")
        for name, inner in BEHIND_NAT.items():
            self.add_rule("router", "prerouting", f"ip daddr {PUBLIC[name]} dnat to {inner}", "nat")
            self.add_rule("router", "postrouting", f"ip saddr {inner} snat to {PUBLIC[name]}", "nat")

    def facts(self, guesses=PUBLIC, **changes):
        found = [parse_facts(name, self.cluster.remote(name).run(FACTS_SCRIPT, ""), 0) for name in guesses]
        return [replace(node, name=node.login, address=guesses[node.login], **changes) for node in found]

    def plan(self, guesses=PUBLIC, survey=None, has_ufw=False, **choice):
        return NetworkPlanner(
            cluster=self.cluster,
            survey=survey or Survey(),
            nodes=self.facts(guesses, has_ufw=has_ufw),
            choice=NetworkChoice(**choice),
            interface_given=False,
        ).plan()


def members(addresses, *, have_met=True, available=True):
    def state(name):
        peers = tuple(Peer(other, (), available) for other in addresses if other != name and have_met)
        return NodeState(name=name, cluster_keys=("ab",), peers=peers)

    recorded = {name: Member(login=name, address=address) for name, address in addresses.items()}
    return Survey(
        record=Record(id="1", name="test", members=recorded),
        logins={name: name for name in addresses},
        reached={name: state(name) for name in addresses},
    )


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(network_plan, "PATIENT_ROUNDS", 3)
    with contextlib.ExitStack() as stack:
        yield Servers(tmp_path, stack)


@pytest.mark.slow
def test_a_private_network_is_preferred_unless_the_cluster_has_chosen(servers):
    servers.connect("eth0", PUBLIC)
    servers.run("a", "ip address add 10.10.0.5/16 dev eth0")  # an anchor address
    servers.connect("eth1", PRIVATE, "10.0.0.0/24")
    assert servers.plan() == servers.plan(survey=members({"a": PUBLIC["a"]})) == NetworkPlan(addresses=PRIVATE)
    assert servers.plan(interface="eth0", no_encrypt=True) == NetworkPlan(addresses=PUBLIC)
    assert servers.plan(survey=members(PUBLIC), no_encrypt=True) == NetworkPlan()
    assert servers.plan(survey=members(PUBLIC, have_met=False), no_encrypt=True) == NetworkPlan(addresses=PUBLIC)


@pytest.mark.slow
def test_a_stranger_with_the_same_private_address_is_no_private_network(servers):
    servers.connect("eth0", PUBLIC)
    servers.connect("eth1", PRIVATE, "10.0.0.0/24")
    servers.run("router", "ip address add 10.0.0.2/32 dev lo")
    encrypted = NetworkPlan(addresses=PUBLIC, endpoints=PUBLIC, adds_wireguard=True)
    assert servers.plan() == encrypted
    assert servers.plan(PRIVATE, members(PRIVATE, have_met=False)) == encrypted, "a retry drops the bad addresses"
    outage = servers.plan(PRIVATE, members(PRIVATE, available=False))
    assert outage == NetworkPlan(addresses={"a": PRIVATE["a"]}), "an outage moves no member"


def test_the_public_link_carries_no_clear_text_unasked(servers):
    servers.connect("eth0", PUBLIC)
    with pytest.raises(SetupFailed, match=r"a: would move from 10\.0\.0\.1 to the public address 203\.0\.113\.1"):
        servers.plan(survey=members(PRIVATE, available=False))
    with pytest.raises(SetupFailed, match=r"b: .* public address 203\.0\.113\.2 unencrypted; add --encrypt"):
        servers.plan(survey=members(PUBLIC))
    assert servers.plan(survey=members(PUBLIC), no_encrypt=True) == NetworkPlan()
    for name, address in PRIVATE.items():
        servers.run(name, f"ip address add {address}/32 dev eth0")
        servers.run(name, f"ip route add 10.0.0.0/24 via 192.0.2.254 dev eth0 onlink src {address}")
        servers.run("router", f"ip route add {address} dev eth0{name}")
        servers.add_rule(name, "input", f"ip daddr {PUBLIC[name]} drop")
    assert servers.plan() == NetworkPlan(addresses=PRIVATE, endpoints=PRIVATE, adds_wireguard=True)


def test_nat_needs_wireguard(servers):
    servers.connect_through_nat()
    assert servers.plan(BEHIND_NAT) == NetworkPlan(endpoints=PUBLIC, adds_wireguard=True)
    with pytest.raises(SetupFailed, match=r"(?s)b: UDP from a to 172.31.0.2:22682 does not arrive\n.*add --encrypt"):
        servers.plan(BEHIND_NAT, no_encrypt=True)


def test_a_packet_filter_is_named_only_where_it_was_observed(servers):
    servers.connect("eth0", PRIVATE)
    servers.add_rule("b", "input", "reject")
    assert servers.plan(PRIVATE, has_ufw=True) == NetworkPlan(addresses=PRIVATE)
    servers.add_rule("router", "forward", "ip daddr 10.0.0.1 drop")
    with pytest.raises(SetupFailed, match="nothing was changed") as refusal:
        servers.plan(PRIVATE)
    dropped, lost, *_ = str(refusal.value).splitlines()
    assert dropped.startswith("b: UDP from a to 10.0.0.2:22682 arrives from 10.0.0.1, but this machine drops it")
    assert lost == "a: UDP from b to 10.0.0.1:22682 does not arrive"


def test_a_changed_address_is_reported_and_replaced(servers):
    servers.connect("eth0", PUBLIC)
    cluster, before = servers.cluster, PUBLIC | {"b": "203.0.113.9"}
    cluster.file.hosts = tuple(Host(login=name, name=name, address=address) for name, address in before.items())
    (lost,) = lost_addresses(cluster, servers.facts()).values()
    assert str(lost) == "b: address: has 203.0.113.2, but no longer its cluster address 203.0.113.9; run `manor setup`"
    assert servers.plan(survey=members(before, available=False), no_encrypt=True) == NetworkPlan(addresses=PUBLIC)
    assert "manor setup --encrypt" in next(check_encryption(cluster, ())).message

    peers = {
        name: WireguardPeer(address=PRIVATE[name], public_key="", endpoint=f"{before[name]}:51821") for name in "ab"
    }
    cluster.file.hosts = tuple(
        Host(login=name, name=name, address=PRIVATE[name], wireguard=peers[name]) for name in "ab"
    )
    cluster.file.wireguard_network = "10.0.0.0/24"
    assert servers.plan(survey=members(PRIVATE)) == NetworkPlan(endpoints={"b": PUBLIC["b"]})
    assert not list(check_encryption(cluster, ()))
    assert [finding.at for finding in stale_endpoints(cluster, servers.facts())] == ["b: address"]
