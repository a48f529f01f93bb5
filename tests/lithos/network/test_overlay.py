"""Containers with `networks`: all ports across nodes, isolation and DNS, with real containers on two nodes."""

import contextlib
import itertools
import os
import select
import signal
import socket
import threading
from pathlib import Path

import pytest

from manor.host.kernel import cgroups, netlink
from manor.host.lithos_files.state import RecordStore
from manor.lithos.network.name_server_launcher import NameService
from tests.lithos.machine import shell
from tests.lithos.network.lan import CONFIGS, Container, Lan, load
from tests.waiting import wait_until

pytestmark = pytest.mark.system

UPSTREAM, OUTSIDE = "192.0.2.3", "198.51.100.7"
SERVER = {**CONFIGS["server"], "dns": [UPSTREAM], "extra-hosts": {"gateway": "host-gateway"}}
MEMBERS = {
    "front": {**SERVER, "networks": ["front"]},
    "both": {**SERVER, "networks": ["back", "front"]},
    "back": {**SERVER, "networks": ["back"], "internal": True, "hostname": "store"},
    "late": shell(
        "until test -e /data/up; do /bin/busybox sleep 0.1; done; exec /bin/guest listen 80", networks=["front"]
    ),
    "slow": {**SERVER, "networks": ["front"], "readiness": CONFIGS["gated"]["readiness"]},
}


def service(*networks, listen=()):
    return {"listen": list(listen), "networks": list(networks)}


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        yield lan


def start(lan, *nodes):
    """As on a cluster, a node has the service map before it starts anything."""
    lan.publish(wait=False)
    for node in nodes:
        node.call(node.machine.start)


def settle(lan, node, name, state="ready"):
    def is_reported():
        status = node.machine.instances().get(name)
        return status and status.state == state and status.overlay_address

    wait_until(is_reported, node.machine.describe)
    lan.publish()
    records = RecordStore(node.machine.run_dir / "containers")
    return Container(wait_until(lambda: [one for one in records.read_all()[0] if one.name == name and one.init_pid])[0])


@contextlib.contextmanager
def upstream_server(host, address=None):
    """A DNS server that gives OUTSIDE for every name."""

    def serve():
        while (received := listener.recvfrom(512))[0]:
            query, client = received
            record = bytes.fromhex("c00c 0001 0001 00000005 0004") + socket.inet_aton(OUTSIDE)
            listener.sendto(query[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + query[12:] + record, client)

    address = address or host.address
    with host.call(socket.socket, socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind((address, 53))
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            listener.sendto(b"", (address, 53))
            thread.join()


@pytest.mark.slow
def test_all_ports_are_reachable_within_a_network_and_nowhere_else(lan):
    a, b, outsider = lan.node("a", MEMBERS), lan.node("b", MEMBERS), lan.host("outsider")
    services = {"proxy": service("front"), "app": service("front", "back"), "db": service("back")}
    lan.schedule["roles"] = {"shop": {"services": services}, "blog": {"services": {"web": service("front")}}}
    lan.place(a, "shop", proxy="front", app_1="both", native="idle")
    lan.place(a, "blog", web="front")
    lan.place(b, "shop", app_2="both", db="back")
    for node in (a, b):  # what Docker and ufw do
        node.run("iptables", "-P", "FORWARD", "DROP")
    b.run("iptables", "-A", "INPUT", "-m", "state", "--state", "ESTABLISHED", "-j", "ACCEPT")
    for chain in ("INPUT", "FORWARD"):  # as on Oracle Cloud's images
        b.run("iptables", "-A", chain, "-j", "REJECT", "--reject-with", "icmp-host-prohibited")
    a.run("sh", "-ec", "iptables -P INPUT DROP; iptables -A INPUT -m state --state ESTABLISHED -j ACCEPT")
    start(lan, a, b)
    proxy, app_1, blog = (settle(lan, a, name) for name in ("shop/proxy.0", "shop/app_1.0", "blog/web.0"))
    app_2, db, native = settle(lan, b, "shop/app_2.0"), settle(lan, b, "shop/db.0"), a.container("shop/native.0")

    app = proxy.resolve("app")
    for client in (proxy, db, native, a):
        assert {client.fetch(app) for _ in range(50)} == {"shop/app_1.0", "shop/app_2.0"}
        assert client.fetch(app, 81) == "refused"
    for move in ({"old": 82, "new": 80}, {"old": 80, "new": 83}):  # they listen on 80
        services["app"]["moved_ports"] = [move]
        lan.publish()
        for port in move.values():
            assert {a.fetch(app, port) for _ in range(50)} == {"shop/app_1.0", "shop/app_2.0"}
    assert proxy.fetch(app_2.address) == "shop/app_2.0"
    assert " 0% packet loss" in app_1.run("busybox", "ping", "-c1", "-W60", app_1.resolve("db"))
    with app_1.socket(socket.SOCK_DGRAM) as client, db.socket(socket.SOCK_DGRAM) as server:
        server.bind((db.resolve("db"), 9999))  # its own name
        client.sendto(b"x" * 5000, (app_1.resolve("db"), 9999))
        data, sender = server.recvfrom(9000)
        server.sendto(data, sender)
        assert sender[0] == app_1.address and client.recv(9000) == b"x" * 5000

    assert "db" not in proxy.names() and "app" not in blog.names()
    for address in (app_1.resolve("db"), db.address, blog.address):
        assert proxy.fetch(address) == "refused"
    for address in (app, app_1.address, app_2.address):
        assert blog.fetch(address) == "refused"
    netlink.configure(outsider.handle, "eth0", gateway=b.address)
    assert outsider.fetch(app_2.address, timeout=0.3) == "timeout"
    for host, name in ((outsider, outsider.address), (b, app_2.resolve("gateway"))):
        with host.call(socket.create_server, ("", 443)):
            for client, is_open in ((app_2, True), (db, False)):
                with client.socket() as connection:
                    assert (connection.connect_ex((name, 443)) == 0) == is_open

    # Only members may send into the tunnel.
    vxlan = ["link", "add", "tunnel", "type", "vxlan", "id", "0x4D4E52", "remote", b.address, "dstport"]
    outsider.run("ip", *vxlan, str(lan.schedule["network"]["tunnel_port"]))
    outsider.run("ip", "link", "set", "tunnel", "up")
    outsider.run("ip", "address", "add", "203.0.113.1/24", "dev", "tunnel")
    b.run(
        "nft", "add table probe; add chain probe c { type filter hook input priority 9; ip saddr 192.0.2.3 counter; }"
    )
    b.run("nft", "add chain probe sent { type filter hook input priority -9; ip saddr 192.0.2.3 counter; }")
    assert outsider.fetch("203.0.113.2", timeout=0.3) == "timeout"
    assert "packets 0" in b.run("nft", "list chain probe c") and "packets 0" not in b.run(
        "nft", "list chain probe sent"
    )

    a.run("sh", "-ec", "iptables -F FORWARD; nft delete table ip manor")  # a firewall reload
    wait_until(lambda: app_1.fetch(app_1.resolve("db"), timeout=1) == "shop/db.0", a.machine.describe)
    assert a.machine.stop() == 0
    assert a.machine.leftovers() == [] and "manor" not in a.run("iptables-save")
    wait_until(lambda: a.call(netlink.routes_ipv4) == ["192.0.2.0/24"], "the removal of all routes")


def test_an_instance_has_dockers_names_on_every_node_within_its_networks(lan):
    configs = MEMBERS | {"worker": MEMBERS["back"] | {"hostname": "worker", "unique-hostname": True}}
    configs["impostor"] = MEMBERS["back"] | {"hostname": "example.test", "networks": ["back", "shop_default"]}
    a, b = lan.node("a", configs), lan.node("b", configs)
    services = {"worker": service("back"), "db": service("back", "shop_default"), "web": service("front")}
    lan.schedule["roles"] = {"shop": {"services": services}}
    lan.place(a, "shop", worker_1="worker", db="impostor", web="front")
    lan.place(b, "shop", worker_2="worker")
    start(lan, a, b)
    first, db, web = (settle(lan, a, f"shop/{name}.0") for name in ("worker_1", "db", "web"))
    second = settle(lan, b, "shop/worker_2.0")
    near, far = ((worker.root / "etc/hosts").read_text().partition(" worker-")[2][:6] for worker in (first, second))
    assert db.lookup(f"worker-{near}") == second.lookup(f"worker-{near}") == [first.address]
    assert db.lookup(f"worker-{far}") == db.lookup("shop-worker-2") == [second.address]
    assert (second.lookup("shop-db-1"), db.lookup("shop-db-1")) == ([second.resolve("db")], [db.address])
    assert db.lookup("shop-db-1.shop_default") == [db.address]
    assert first.lookup("example.test") == 2, "a host name cannot take over a public one"
    assert web.lookup(f"worker-{near}") == 2, "it is in another network"


def test_dns_knows_services_and_outlives_the_supervisor(lan):
    a, b, upstream = lan.node("a", MEMBERS), lan.node("b", MEMBERS), lan.host("upstream")
    lan.enter_context(upstream_server(upstream))
    lan.schedule["roles"] = {"shop": {"services": {"app": service("front", "back"), "db": service("back")}}}
    lan.place(a, "shop", app_1="both", db="back")
    lan.place(b, "shop", app_2="both")
    start(lan, a, b)
    app_1, db, app_2 = settle(lan, a, "shop/app_1.0"), settle(lan, a, "shop/db.0"), settle(lan, b, "shop/app_2.0")
    assert (db.root / "etc/resolv.conf").read_text().count("nameserver") == 1
    assert "nameserver 127.0.0.11\n" in (db.root / "etc/resolv.conf").read_text()
    for tcp in (False, True):
        assert db.lookup("App", tcp) == [db.resolve("app")]
        assert db.lookup("tasks.app", tcp) == sorted([app_1.address, app_2.address])
    assert [db.resolve("store")] == db.lookup("store") == [db.address]
    assert db.lookup("db") == [db.address] and db.lookup("app", record_type=28) == []
    assert db.lookup("example.test") == 2, "an internal network forwards nothing"
    with db.socket(socket.SOCK_DGRAM) as own_server:
        own_server.bind(("", 53))

    (server,) = cgroups.processes(f"/{a.machine.cgroup}/lithos-dns")
    os.kill(server, signal.SIGKILL)
    wait_until(lambda: set(cgroups.processes(f"/{a.machine.cgroup}/lithos-dns")) - {server}, a.machine.describe)
    lan.publish()
    a.machine.kill()
    assert app_1.lookup("example.test") == [OUTSIDE] and app_1.lookup("db") == [app_1.resolve("db")]

    (server,) = cgroups.processes(f"/{a.machine.cgroup}/lithos-dns")
    NameService(a.machine.run_dir / "network", a.machine.cgroup).upgrade("newer")

    def is_upgraded():
        is_newer = b"\0newer\0" in Path(f"/proc/{server}/cmdline").read_bytes()
        assert app_1.lookup("example.test") == [OUTSIDE]
        return is_newer

    wait_until(is_upgraded)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_a_name_server_that_only_the_node_reaches_serves_those_who_may_use_it(lan, address, tmp_path):
    plain = {**CONFIGS["server"], "networks": ["front"]}
    a = lan.node("a", {"plain": plain, "internal": plain | {"internal": True}, "own": plain | {"dns": ["127.0.0.1"]}})
    lan.enter_context(upstream_server(a, address))
    (tmp_path / "resolv.conf").write_text(f"nameserver {address}\nnameserver ::2\n")
    a.machine.sandbox("shop", **{"network": "routed", "resolv-conf": str(tmp_path / "resolv.conf")})
    expected = {"plain": [OUTSIDE], "internal": 2, "own": 2}  # 2 is SERVFAIL
    lan.schedule["roles"] = {"shop": {"services": {name: service("front") for name in expected}}}
    lan.place(a, "shop", **{name: name for name in expected})
    start(lan, a)
    assert {name: settle(lan, a, f"shop/{name}.0").lookup("example.test") for name in expected} == expected


def test_starting_instances_are_a_last_resort_and_updates_lose_nothing(lan):
    a, b = lan.node("a", MEMBERS), lan.node("b", MEMBERS, **{"drain-delay": 3600})
    lan.schedule["roles"] = {"shop": {"services": {"web": service("front"), "db": service("front", listen=[80])}}}
    lan.place(a, "shop", web="front")
    lan.place(b, "shop", db_slow="slow")
    start(lan, a, b)
    web = settle(lan, a, "shop/web.0")
    settle(lan, b, "shop/db_slow.0", "starting")
    db = web.resolve("db")
    wait_until(lambda: web.fetch(db) == "shop/db_slow.0")
    wait_until(lambda: a.fetch(db) == b.fetch(db) == "shop/db_slow.0", "the setup page, as the ingress requests it")
    del lan.schedule["network"]["services"]["shop/db"]["never_ready"]  # as once an instance has been ready
    lan.publish()
    wait_until(lambda: a.fetch(db) == b.fetch(db) == "refused", "the ingress waits for readiness")
    assert web.fetch(db) == "shop/db_slow.0"

    lan.schedule["roles"]["shop"]["services"]["db"] = service("front")
    lan.place(b, "shop", db_slow="slow", db_old="front")
    b.machine.signal(signal.SIGHUP)
    old = settle(lan, b, "shop/db_old.0")
    os.kill(b.machine.pid("shop/db_old.0"), signal.SIGKILL)
    wait_until(lambda: b.machine.instances()["shop/db_old.0"].restarts == 1)
    assert b.container("shop/db_old.0").address == old.address, "other nodes need no new map after a restart"
    with load(web, db) as results:
        lan.place(b, "shop", db_slow="slow")
        b.machine.signal(signal.SIGHUP)
        settle(lan, b, "shop/db_old.0", "stopping")
        lan.place(a, "shop", web="front", db_new="late")
        lan.publish()
        a.machine.signal(signal.SIGHUP)
        settle(lan, a, "shop/db_new.0", "starting")  # it has no probe, but its predecessor listens
        sent = len(results)
        wait_until(lambda: len(results) > sent + 30)
        (a.machine.images / "first/data/up").touch()
        settle(lan, a, "shop/db_new.0")
        wait_until(lambda: results[-30:] == ["shop/db_new.0"] * 30)
    assert set(results) == {"shop/db_old.0", "shop/db_new.0"}


def test_a_subnet_that_the_host_already_uses_stops_only_those_who_need_it(lan):
    a = lan.node("a", MEMBERS)
    lan.schedule["roles"] = {"shop": {"services": {"web": service("front")}}}
    lan.place(a, "shop", web="front", native="idle")
    a.run("ip", "route", "add", "10.216.0.0/13", "dev", "eth0")
    start(lan, a)
    a.container("shop/native.0")
    wait_until(
        lambda: "`overlay-addresses` 10.216.0.0/13 contains" in a.machine.error("shop/web.0"), a.machine.describe
    )
    a.run("ip", "route", "delete", "10.216.0.0/13")
    settle(lan, a, "shop/web.0")


@pytest.mark.slow
def test_a_quiet_copy_reaches_only_its_own_services_and_only_nodes_that_know_that_reach_it(lan):
    configs = MEMBERS | {"shared": {**SERVER, "networks": ["front", "data"]}}
    a, b, outsider = lan.node("a", configs), lan.node("b", configs), lan.host("outsider")
    assert outsider.address == UPSTREAM
    lan.enter_context(upstream_server(outsider))
    for node, sandbox in itertools.product((a, b), ("shop", "blog")):
        node.machine.sandbox(sandbox, **{"network": "routed", "allow-networks": ["data"]})
    services = {"app": service("front", "data"), "db": service("front"), "cache": service("front", listen=["80/tcp"])}
    lan.schedule["roles"] = {
        "shop": {"services": services, "networks": ["data"]},
        "blog": {"services": {"web": service("data")}, "networks": ["data"]},
    }
    lan.place(a, "shop", app="shared", db="front")
    lan.place(a, "blog", web="shared")
    lan.place(b, "shop", cache="front")
    start(lan, a, b)
    app, _, blog = (settle(lan, a, name) for name in ("shop/app.0", "shop/db.0", "blog/web.0"))
    cache = settle(lan, b, "shop/cache.0")
    server = lan.enter_context(outsider.call(socket.create_server, ("", 443)))
    other_project, db = app.resolve("web.blog"), cache.resolve("db")

    def reaches_outside(client):
        with client.socket() as connection:
            return connection.connect_ex((outsider.address, 443)) == 0

    earlier = lan.enter_context(app.socket())
    earlier.connect((outsider.address, 443))
    accepted = lan.enter_context(server.accept()[0])
    assert (app.fetch(other_project), app.lookup("example.test")) == ("blog/web.0", [OUTSIDE])

    # The node `b` is cut off from the leader, and so keeps its map.
    lan.schedule["quiet"] = {"shop": "production"}
    lan.publish(a)
    assert not reaches_outside(app) and reaches_outside(blog) and reaches_outside(cache)
    assert app.fetch(other_project) == app.fetch(blog.address) == "refused" and app.lookup("example.test") == 2
    assert app.fetch(db) == "shop/db.0" and cache.fetch(db, timeout=0.5) == "timeout"
    earlier.send(b"a customer's address")
    with pytest.raises(ConnectionResetError):
        earlier.recv(1)
    assert select.select([accepted], [], [], 0)[0] == []

    def is_confirmed():
        lan.publish(confirm=True)
        return lan.schedule["network"]["quiet"] == {"shop": []}

    wait_until(is_confirmed, "both nodes")
    assert not reaches_outside(cache)
    assert (cache.fetch(db), app.fetch(app.resolve("cache"))) == ("shop/db.0", "shop/cache.0")
    assert (a.fetch(db), blog.fetch(blog.resolve("app.shop"))) == ("shop/db.0", "shop/app.0")

    a.machine.sandbox("shop", network="host")
    refused = a.call(a.machine.run, "lithos_cmd", "--master", a.machine.config, "shop", "fetch")
    assert "a quiet copy runs nothing on the node's network" in refused.stderr
    a.machine.sandbox("shop", **{"network": "routed", "allow-networks": ["data"]})

    del lan.schedule["quiet"]
    lan.publish()
    assert reaches_outside(app) and (app.fetch(other_project), app.lookup("example.test")) == ("blog/web.0", [OUTSIDE])
