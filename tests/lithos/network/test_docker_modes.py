"""Shared network namespaces, the host's network, ports of the node and direct published ports, on real containers."""

import json
import os
import select
import signal
import socket

import pytest

from manor.host.kernel.files import write_whole
from tests.lithos.machine import SLEEPER
from tests.lithos.network.lan import CONFIGS, Lan
from tests.lithos.network.test_overlay import service, settle, start
from tests.waiting import wait_until

pytestmark = pytest.mark.system

FRONT = {"networks": ["front"], "extra-hosts": {"gateway": "host-gateway"}}
POD = {**FRONT, "shared-network": "app"}
MEMBERS = {
    "owner": {**CONFIGS["server"], **POD},
    "sidecar": {"executable": "/bin/guest", "arguments": ["listen", "81"], "readiness": {"tcp": "81"}, **POD},
    "client": {**SLEEPER, **FRONT},
    "mail": {**CONFIGS["server"], **FRONT},
    "outside": {**CONFIGS["server"], "host-network": True},
}
UFW = """
for program in iptables:ufw ip6tables:ufw6; do
    chain=${program#*:}-after-input program=${program%:*}
    $program -P INPUT DROP; $program -P FORWARD DROP; $program -N $chain
    $program -A INPUT -m state --state ESTABLISHED -j ACCEPT; $program -A INPUT -i lo -j ACCEPT
    $program -A INPUT -j $chain; $program -A INPUT -j REJECT
done
"""


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        yield lan


def is_open(client, address, port):
    with client.socket() as connection:
        return connection.connect_ex((address, port)) == 0


def test_a_shared_network_outlives_each_member(lan):
    a = lan.node("a", MEMBERS)
    lan.schedule["roles"] = {"shop": {"services": {name: service("front") for name in ("app", "side", "client")}}}
    lan.place(a, "shop", app="owner", side="sidecar", client="client")
    lan.place(a, "blog", app="owner")
    start(lan, a)
    app, side, client = (settle(lan, a, f"shop/{name}.0") for name in ("app", "side", "client"))
    assert (side.fetch("127.0.0.1"), app.fetch("127.0.0.1", 81)) == ("shop/app.0", "shop/side.0")
    assert client.fetch(client.resolve("app"), 81) == "shop/side.0"
    assert side.fetch(side.resolve("app")) == "shop/app.0"
    assert a.container("blog/app.0").fetch("127.0.0.1", 81) == "refused", "another sandbox has its own"

    for name, port, other in (("shop/app.0", 80, "shop/side.0"), ("shop/side.0", 81, "shop/app.0")):
        survivor = a.container(other)
        os.kill(a.machine.pid(name), signal.SIGKILL)
        wait_until(lambda name=name: a.machine.instances()[name].restarts == 1, a.machine.describe)
        assert a.container(name).address == app.address
        assert survivor.fetch("127.0.0.1", port) == name
    assert len(survivor.run("nft", "list table ip resolver").split("dnat")) == 2
    expected = [survivor.resolve("client")]

    wait_until(lambda: survivor.run("ss", "-Hlun").count("127.0.0.11") == 2, "the exited members' DNS sockets to close")
    assert survivor.lookup("client") == expected


def test_only_the_sandbox_opens_the_node(lan):
    a, outsider = lan.node("a", MEMBERS), lan.host("outsider")
    lan.schedule["roles"] = {role: {"services": {"client": service("front")}} for role in ("shop", "blog")}
    lan.place(a, "shop", client="client", proxy="outside")
    lan.place(a, "blog", client="client")
    start(lan, a)
    shop, blog = settle(lan, a, "shop/client.0"), settle(lan, a, "blog/client.0")
    lan.enter_context(a.call(socket.create_server, ("", 5432)))
    gateway = shop.resolve("gateway")
    assert not is_open(shop, gateway, 5432) and outsider.fetch(a.address) == "refused"
    assert "set `allow-host-network: true`" in (a.machine.log_dir / "master.log").read_text() + a.machine.describe()

    a.machine.sandbox("shop", network="routed", **{"allow-host-network": True, "allow-host-ports": [5432]})
    a.machine.signal(signal.SIGHUP)
    a.container("shop/proxy.0")
    assert outsider.fetch(a.address) == "shop/proxy.0", "an unprivileged user binds port 80"
    assert a.run("cat", "/proc/sys/net/ipv4/ip_unprivileged_port_start") == "1024\n"
    wait_until(lambda: is_open(shop, gateway, 5432), a.machine.describe)
    assert not is_open(blog, gateway, 5432)


def test_direct_ports_pass_the_firewall_and_keep_the_address(lan, tmp_path):
    ports_file = tmp_path / "ports.json"
    a, b = lan.node("a", MEMBERS, **{"ingress-ports-file": str(ports_file)}), lan.node("b", MEMBERS)
    outsider = lan.host("outsider")
    a.machine.sandbox("shop", network="routed", **{"allow-published-ports": ["25-26"], "direct-ports": True})
    a.machine.sandbox("blog", network="routed", **{"allow-published-ports": [27]})
    lan.schedule["roles"] = {
        role: {"services": {"mail": service("front", listen=[80, 25, "25/udp"])}} for role in ("shop", "blog")
    }
    for role in ("shop", "blog"):
        lan.place(a, role, mail="mail")
    lan.place(b, "shop")
    a.run("sh", "-ec", UFW)
    start(lan, a, b)
    mail, blog = settle(lan, a, "shop/mail.0"), settle(lan, a, "blog/mail.0")
    ingress = {port: lan.enter_context(a.call(socket.create_server, ("", port))) for port in (25, 26, 27, 28)}
    server = lan.enter_context(mail.call(socket.create_server, ("", 25)))
    assert not is_open(outsider, a.address, 25)

    ports = [("shop", 25, 25), ("shop", 26, None), ("blog", 27, 80), ("shop", 28, 80)]
    listed = [{"service": f"{role}/mail", "protocol": "tcp", "port": port, "target": to} for role, port, to in ports]
    write_whole(ports_file, json.dumps(listed).encode())
    wait_until(lambda: "--dport 26" in a.run("ip6tables-save"), a.machine.describe)
    assert [port for port in ingress if is_open(outsider, a.address, port)] == [25, 26]
    assert [port for port in ingress if is_open(blog, a.address, port)] == [25, 26]

    def client_of(listener):
        listener.settimeout(60)
        connection, (address, _) = listener.accept()
        connection.close()
        return address

    assert (client_of(server), client_of(ingress[25])) == (outsider.address, blog.address)

    def bypassing():
        return [port.port for port in a.machine.status().network.bypassing_ports]

    wait_until(lambda: bypassing() == ["25/tcp", "26/tcp"], a.machine.describe)
    rules = ["26 -j ACCEPT", "25 -j REJECT", f"25 -s {b.address} -j ACCEPT"]
    a.run("sh", "-ec", "".join(f"iptables -I INPUT -p tcp --dport {rule};" for rule in rules) + "iptables -N reloaded")
    wait_until(lambda: not bypassing(), a.machine.describe)
    assert not is_open(outsider, a.address, 25), "one rule with its number closes a direct port"
    assert is_open(b, a.address, 25) and client_of(ingress[25]) == b.address
    a.run("sh", "-ec", "iptables -R INPUT 2 -d 192.0.2.250 -p tcp --dport 25 -j REJECT")
    assert not is_open(outsider, a.address, 25), "the policy applies to a port that is denied on another address"
    a.run("iptables", "-D", "INPUT", "2")
    wait_until(lambda: bypassing() == ["25/tcp"], "a port that is allowed only to one client")

    lan.place(b, "shop", mail="mail")  # now the ingress must balance over both nodes
    b.machine.signal(signal.SIGHUP)
    settle(lan, b, "shop/mail.0")
    assert is_open(outsider, a.address, 25) and client_of(ingress[25]) == outsider.address

    listed[0]["host_mode"] = True
    write_whole(ports_file, json.dumps([*listed, listed[0] | {"protocol": "udp", "host_mode": False}]).encode())
    wait_until(lambda: "25/udp" in a.machine.status().network.checked_ports, a.machine.describe)
    assert is_open(outsider, a.address, 25) and client_of(server) == outsider.address

    udp_client = lan.enter_context(outsider.socket(socket.SOCK_DGRAM))
    udp_ingress, udp_server = (lan.enter_context(place.socket(socket.SOCK_DGRAM)) for place in (a, mail))
    for listener in (udp_ingress, udp_server):
        listener.bind(("", 25))

    def arrives_at(listener):
        """One client keeps sending, so its flow never expires."""
        udp_client.sendto(b"x", (a.address, 25))
        return select.select([listener], [], [], 0.1)[0] and listener.recvfrom(1)[1][0] == outsider.address

    wait_until(lambda: arrives_at(udp_ingress), a.machine.describe)
    write_whole(ports_file, json.dumps([*listed, listed[0] | {"protocol": "udp"}]).encode())
    wait_until(lambda: arrives_at(udp_server), a.machine.describe)

    lan.place(a, "shop")  # without an instance of its own, the node still serves the port
    lan.publish()
    assert is_open(outsider, a.address, 25) and client_of(ingress[25]) == outsider.address
    while select.select([udp_ingress], [], [], 0)[0]:
        udp_ingress.recv(1)
    wait_until(lambda: arrives_at(udp_ingress), a.machine.describe)

    ports_file.unlink()  # the ingress has stopped
    wait_until(lambda: "--dport 26" not in a.run("ip6tables-save"), a.machine.describe)
    assert not is_open(outsider, a.address, 25)


def test_a_port_limit_stops_all_but_root_with_its_capability(lan):
    limited = {**MEMBERS["mail"], "user-id": 0, "group-id": 0, "sysctls": {"net.ipv4.ip_unprivileged_port_start": 1024}}
    limited["restart"] = "no"
    configs = {
        "root": limited,
        "user": limited | {"user-id": 1000},
        "dropped": limited | {"drop-capabilities": ["NET_BIND_SERVICE"]},
    }
    node = lan.node("a")
    node.machine.default_sandbox(network="routed")
    node.machine.image("shop/first", CONFIGS | configs)
    lan.schedule["roles"] = {"shop": {"services": {name: service("front") for name in configs}}}
    lan.place(node, "shop", **{name: name for name in configs})
    start(lan, node)
    node.machine.wait_states(root_0="ready", user_0="failed", dropped_0="failed")
