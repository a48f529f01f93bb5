"""The self-test, from the client's side, on real supervisors in a LAN."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from manor.deploy.provision.proof import run_group
from manor.deploy.provision.proof_plan import plan_services
from manor.lithos.network import dns
from manor.lithos.self_test.protocol import Check, Outcome, Result, Start, View
from tests.lithos.network.lan import Lan
from tests.waiting import wait_until

pytestmark = pytest.mark.system

# Where packets are dropped on purpose, the wait for them must not grow with the machine's load.
IMPATIENT = "import os; os.getloadavg = lambda: [0]; from manor.lithos.commands.cmd import main; exit(main())"


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        server = lan.host("dns")
        channel = lan.enter_context(server.socket(socket.SOCK_DGRAM, timeout=None))
        channel.bind((server.address, 53))
        threading.Thread(target=serve_names, args=[channel], daemon=True).start()
        yield lan


def serve_names(channel):
    records = dns.Records(dns.Zone({"example.com": "192.0.2.99"}))
    with contextlib.suppress(OSError):
        while True:
            packet, client = channel.recvfrom(512)
            channel.sendto(records.respond(dns.parse_query(packet), 512), client)


def start_node(lan, name):
    node = lan.node(name)
    node.machine.default_sandbox("routed")
    resolv_conf = node.machine.root / "resolv.conf"
    resolv_conf.write_text(f"nameserver {lan.hosts['dns'].address}\n")
    change_sandbox(node, {"resolv-conf": str(resolv_conf)})
    node.run("sysctl", "net.ipv4.ip_forward=0", "net.ipv4.conf.all.rp_filter=1")
    node.run("sysctl", "net.ipv4.conf.all.accept_redirects=0", "net.ipv4.conf.eth0.forwarding=1")
    node.call(node.machine.start)
    wait_until(node.machine.status)
    return node


def change_sandbox(node, options):
    file = node.machine.root / "default-sandbox.yaml"
    file.write_text(json.dumps(json.loads(file.read_text()) | options))


def command(node, program=("-m", "manor.lithos.commands.cmd")):
    enter = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{node.handle}"]
    return [*enter, sys.executable, *program, "--master", str(node.machine.config), "--self-test"]


def prove(*nodes, only_peers=(), **commands):
    addresses = {node.name: node.address for node in nodes}
    return run_group({node.name: command(node) for node in nodes} | commands, addresses, only_peers)


def verdicts(findings):
    return [(finding.check, finding.outcome) for finding in findings]


def traces(node):
    machine = node.machine
    network = node.run("sh", "-ec", "nft -s list ruleset; ip -4 -br address; ip route; sysctl net.ipv4.ip_forward")
    network += node.run("sysctl", "net.ipv4.conf.all.accept_redirects", "net.ipv4.conf.eth0.forwarding").replace(
        " ", ""
    )
    patterns = ("network", "self-test", "containers/*", "ids/*", "layers/*")
    files = {path for pattern in patterns for path in machine.run_dir.glob(pattern) if not path.name.startswith(".")}
    files |= {*machine.images.iterdir(), *machine.root.glob("volumes")}
    return sorted(network.replace(",", " ").split()), files, list(Path("/sys/fs/cgroup").glob(f"*/{machine.cgroup}/_*"))


@pytest.mark.slow
def test_it_passes_and_leaves_nothing_with_and_without_services(lan):
    a, b = start_node(lan, "a"), start_node(lan, "b")
    b.run("sh", "-c", "iptables -A FORWARD -j REJECT")
    for service in (None, {"listen": [80]}, {"listen": [80], "networks": ["back"]}):
        if service is not None:
            lan.schedule["roles"] = {"blog": {"services": {"db": service}}}
            lan.publish()
        before = traces(a), traces(b)
        assert prove(a, b) == {"a": [], "b": []}
        assert (traces(a), traces(b)) == before
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda nodes: prove(*nodes), [(a, b), (b, a)])) == [{"a": [], "b": []}] * 2


def test_a_killed_test_leaves_nothing(lan):
    a = start_node(lan, "a")
    before = traces(a)
    services = msgspec.structs.replace(plan_services({"a": View()}, {"a": a.address}), node="a")
    with subprocess.Popen(command(a), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as test:
        test.stdin.write(msgspec.json.encode(Start(services)) + b"\n")
        assert msgspec.json.decode(test.stdout.readline(), type=Result).address
        assert traces(a) != before
        test.send_signal(signal.SIGKILL)
    wait_until(lambda: not (a.machine.run_dir / "self-test").exists())
    assert traces(a) == before


@pytest.mark.slow
def test_lost_packets_are_reported_with_their_path(lan):
    a, b = start_node(lan, "a"), start_node(lan, "b")
    tunnel_port = plan_services({"a": View()}, {"a": None}).tunnel_port
    rules = f"iifname eth0 udp dport {tunnel_port} drop; iifname eth0 ip length > 1400 drop"
    b.run("nft", f"table ip lossy {{ chain arriving {{ type filter hook prerouting priority -500; {rules}; }}; }}")
    found = prove(a, b, a=command(a, ("-c", IMPATIENT)), b=command(b, ("-c", IMPATIENT)))
    declared, undeclared = (finding for finding in found["a"] if finding.peer == "b")
    assert declared.outcome is undeclared.outcome is Outcome.FAILED
    assert declared.text.startswith(f"small packets reach declared ports on b (TCP from {a.address} to {b.address}:")
    assert f"on b (VXLAN, UDP from {a.address} to {b.address}:{tunnel_port}): no response" in undeclared.text


@pytest.mark.slow
def test_a_node_that_the_leader_lists_as_dead_fails(lan, monkeypatch):
    a, b = start_node(lan, "a"), start_node(lan, "b")
    lan.schedule["roles"] = {"blog": {"services": {"db": {"listen": [80]}}}}
    b.state = "dead"
    lan.publish()
    monkeypatch.setattr("manor.deploy.provision.proof.AGREED_WITHIN_S", float("-inf"))
    found = run_group({"a": command(a), "b": command(b)}, {"a": a.address, "b": b.address}, has_leader=lambda: True)
    assert (found["a"], verdicts(found["b"])) == ([], [(Check.NETWORK, Outcome.FAILED)])


@pytest.mark.slow
def test_faults_of_one_node(lan):
    a, b = start_node(lan, "a"), start_node(lan, "b")
    b.run("iptables", "-A", "FORWARD", "-p", "udp", "--dport", "53", "-j", "REJECT")
    b.run("iptables", "-A", "FORWARD", "-i", "manor-test", "-j", "REJECT")
    found = prove(b)
    assert verdicts(found["b"]) == [(Check.PUBLISHED_PORT, Outcome.WARNING), (Check.NAMES, Outcome.FAILED)]
    assert "at 192.0.2.1, but a container does not" in found["b"][1].text

    volumes = b.machine.root / "volumes"
    volumes.mkdir()
    on_ramfs = ["unshare", "--mount", "sh", "-c", 'mount -t ramfs none "$0" && exec "$@"', volumes, *command(b)]
    (finding,) = prove(b, b=on_ramfs)["b"]
    assert finding.outcome is Outcome.FAILED and "does not support the id-mapped mounts" in finding.text

    (a.machine.root / "resolv.conf").write_text(f"nameserver {b.address}\n")
    found = prove(a, b, b=on_ramfs, only_peers=["b"])
    assert verdicts(found["a"]) == [(Check.NAMES, Outcome.WARNING)]
    assert f"the node cannot resolve example.com ({b.address}: " in found["a"][0].text
    assert verdicts(found["b"]) == [(Check.NETWORK, Outcome.SKIPPED)]

    (a.machine.root / "default-sandbox.yaml").unlink()
    assert verdicts(prove(a)["a"]) == [(Check.NETWORK, Outcome.SKIPPED)]
