"""Virtual IPs, names and isolation, with real containers and nftables on two nodes."""

import errno
import select
import signal
import socket
import time

import pytest

from manor.host.kernel import netlink
from manor.host.lithos_files.state import RecordStore
from tests.lithos.network.lan import CONFIGS, Lan, load
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SERVICES = {"db": {"listen": [80, "53/udp"], "aliases": ["postgres"]}, "cache": {"listen": [80]}}


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        lan.schedule["roles"] = {"shop": {"services": SERVICES}}
        yield lan


def start(lan, *nodes):
    for node in nodes:
        node.call(node.machine.start)
    for node in nodes:
        wait_until(lambda node=node: set(node.machine.states().values()) == {"ready"}, node.machine.describe)
    lan.publish()


def test_a_name_reaches_every_ready_instance_from_everywhere(lan):
    a, b = lan.node("a", **{"drain-delay": 0}), lan.node("b")
    lan.place(a, "shop", web="idle", db_1="server", db_2="server")
    lan.place(b, "shop", db_3="server")
    start(lan, a, b)
    web, everyone = a.container("shop/web.0"), {f"shop/db_{number}.0" for number in (1, 2, 3)}
    db = web.resolve("db")
    assert web.resolve("db.shop") == web.resolve("postgres") == b.container("shop/db_3.0").resolve("db") == db
    for client in (web, a.container("shop/db_1.0"), a, b):
        assert {client.fetch(db) for _ in range(80)} == everyone
        assert client.fetch(web.resolve("cache")) == client.fetch(db, 81) == "refused"
    assert a.call(a.machine.command, "fetch").returncode == 0
    assert "\nshop/db_" in a.machine.output(process="cmd.fetch")
    assert "nftables table" not in a.machine.log(), "changes are applied incrementally"

    (a.machine.root / "var/services.json").write_text('{"version": 1, "nodes": {"a": {"address": "1.2.3.4 }"}}}')
    wait_until(lambda: "keeping the previous service map" in a.machine.log())
    a.run("nft", "flush", "ruleset")
    wait_until(lambda: web.fetch(db, timeout=1) in everyone, a.machine.describe)
    a.machine.kill()
    assert web.fetch(db) in everyone, "traffic does not depend on the supervisor"
    a.run("nft", "flush", "table", "ip", "manor")
    a.call(a.machine.start)
    wait_until(lambda: web.fetch(db, timeout=1) in everyone, a.machine.describe)
    assert a.machine.stop() == 0
    assert a.run("nft", "list", "ruleset") == "" and a.machine.leftovers() == []
    wait_until(lambda: a.call(netlink.routes_ipv4) == ["192.0.2.0/24"], "the removal of all routes")


def test_other_projects_and_hosts_outside_the_cluster_are_kept_out(lan):
    a, b, outsider = lan.node("a"), lan.node("b"), lan.host("outsider")
    a.machine.sandbox("old", network="bridged")
    for role in ("shop", "blog", "old"):
        lan.place(a, role, web="server")
    lan.place(b, "shop", db="server")
    start(lan, a, b)
    shop, blog, bridged = (a.container(f"{role}/web.0") for role in ("shop", "blog", "old"))
    db, node_port = shop.resolve("db"), lan.schedule["network"]["services"]["shop/db"]["ports"]["80/tcp"]
    assert shop.fetch(db) == a.fetch(b.address, node_port) == "shop/db.0"
    assert blog.fetch(db) == blog.fetch(shop.address) == "refused"
    for client in (blog, bridged, outsider):
        assert client.fetch(b.address, node_port) == "refused"
    netlink.configure(outsider.handle, "eth0", gateway=b.address)
    for client, address in ((outsider, db), (outsider, b.container("shop/db.0").address), (bridged, db)):
        assert client.fetch(address, timeout=0.3) == "timeout"

    for host, port, is_open in ((a, 5432, False), (b, 5432, False), (a, 443, True), (outsider, 5432, True)):
        with host.call(socket.create_server, ("", port)), blog.socket() as connection:
            assert (connection.connect_ex((host.address, port)) == 0) == is_open

    lan.schedule["roles"] = {"shop": {"services": SERVICES, "networks": ["data"]}, "blog": {"networks": ["data"]}}
    for sandbox in ("blog", "shop"):  # asking is not enough: both sandboxes must allow it
        lan.publish()
        assert blog.fetch(db) == "refused" and "db.shop" not in blog.names()
        a.machine.sandbox(sandbox, **{"network": "routed", "allow-networks": ["data"]})
    assert "sandbox `blog` may not join the network `data`" in a.machine.log()
    lan.publish()
    assert blog.fetch(blog.resolve("db.shop")) == "shop/db.0" and "db" not in blog.names()
    del lan.schedule["roles"]["blog"]
    lan.publish()
    assert blog.fetch(db) == "refused" and "db.shop" not in blog.names()


@pytest.mark.parametrize(("master", "open_port"), [({}, 53), ({"open-link-local-ports": [80]}, 80)])
def test_link_local_addresses_are_closed_to_containers(lan, master, open_port):
    node, neighbour, address = lan.node("a", **master), lan.host("neighbour"), "169.254.77.7"
    neighbour.run("ip", "address", "add", address, "dev", "eth0")
    node.run("ip", "route", "add", address, "dev", "eth0")
    lan.place(node, "shop", web="idle")
    start(lan, node)
    for port in (53, 80):
        with neighbour.call(socket.create_server, (address, port)):
            for client, is_open in ((node, True), (node.container("shop/web.0"), port == open_port)):
                with client.socket() as connection:
                    assert connection.connect_ex((address, port)) == (0 if is_open else errno.ECONNREFUSED)


def test_a_replaced_instance_serves_nodes_that_have_not_heard_of_it_yet(lan):
    a, b = lan.node("a"), lan.node("b", **{"drain-delay": 3600})
    lan.place(a, "shop", web="idle")
    lan.place(b, "shop", db_old="server")
    start(lan, a, b)
    web = a.container("shop/web.0")
    with load(web, web.resolve("db")) as results:
        lan.place(b, "shop")
        lan.publish(b)
        b.machine.signal(signal.SIGHUP)
        wait_until(lambda: b.machine.states() == {"shop/db_old.0": "stopping"}, b.machine.describe)
        lan.place(a, "shop", web="idle", db_new="server")
        a.machine.signal(signal.SIGHUP)
        a.container("shop/db_new.0")
        assert web.fetch(web.resolve("db")) == "shop/db_old.0"
        lan.publish()
        wait_until(lambda: results[-30:] == ["shop/db_new.0"] * 30)
    assert set(results) <= {"shop/db_old.0", "shop/db_new.0"}


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.slow
def test_a_retiring_instance_stops_when_its_requests_have_ended(lan, is_confirmed):
    """Only the end of the request can stop it in time. Nodes of an older release confirm no map."""
    configs = {"server": CONFIGS["server"] | {"kill-timeout": 3600}}
    a, b = lan.node("a"), lan.node("b", configs, **{"drain-delay": 3600 if is_confirmed else 0})
    lan.schedule["roles"]["shop"]["services"] = {"db": {"listen": [80], "domains": ["shop.test:80"]}}
    lan.place(a, "shop", web="idle")
    lan.place(b, "shop", db_old="server")
    start(lan, a, b)
    db = a.container("shop/web.0").resolve("db")
    with a.socket() as request:
        request.connect((db, 80))
        assert request.recv(100).startswith(b"shop/db_old.0")
        lan.place(a, "shop", web="idle", db_new="server")
        a.machine.signal(signal.SIGHUP)
        a.container("shop/db_new.0")
        lan.place(b, "shop")
        b.machine.signal(signal.SIGHUP)
        wait_until(lambda: b.machine.states() == {"shop/db_old.0": "stopping"}, b.machine.describe)
        b.machine.signal(signal.SIGHUP)  # the drain survives a reload
        lan.publish()
        generation = lan.schedule["network"]["generation"]
        wait_until(lambda: all(node.machine.status().routes_generation == generation for node in (a, b)))
        lan.publish(confirm=is_confirmed)
        assert {a.fetch(db) for _ in range(20)} == {"shop/db_new.0"}
        time.sleep(0.5)  # several readings of its connections
        [record] = RecordStore(b.machine.run_dir / "containers").read_all()[0]
        assert record.term_sent_at is None
    wait_until(lambda: b.machine.states() == {}, b.machine.describe)


@pytest.mark.slow
def test_flows_leave_a_dead_node_and_udp_leaves_a_removed_instance(lan):
    a, b = lan.node("a"), lan.node("b")
    lan.place(a, "shop", web="idle", spare="server")
    lan.place(b, "shop", db="server")
    start(lan, a, b)
    web = a.container("shop/web.0")
    db = web.resolve("db")
    client, remote, local = (
        lan.enter_context(one.socket(socket.SOCK_DGRAM))
        for one in (web, b.container("shop/db.0"), a.container("shop/spare.0"))
    )
    proxy = lan.enter_context(a.socket(socket.SOCK_DGRAM))
    for sender in (proxy, client):
        sender.connect((db, 53))
        sender.send(b"too early")
    with pytest.raises(ConnectionRefusedError):
        client.recv(10)
    assert proxy.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0  # the ingress would stop reading this socket
    for server in (remote, local):
        server.bind(("", 53))

    def echoes(server):
        client.send(b"ping")
        server.sendto(*server.recvfrom(10))
        return client.recv(10) == b"ping"

    assert echoes(remote)
    a.run("ip", "neigh", "change", b.address, "dev", "eth0", "nud", "permanent")  # ARP must not end the wait
    lan.plug(b, False)
    with web.socket(timeout=0) as waiting:
        waiting.connect_ex((db, 80))
        b.state = "dead"
        spare = lan.schedule["nodes"]["a"]["roles"]["shop"]["daemons"]["spare"]
        spare["daemon"] = "db"
        lan.publish(a)
        assert select.select([waiting], [], [], 60)[0] and waiting.recv(100).startswith(b"shop/spare.0")
    assert echoes(local)
    lan.plug(b, True)
    b.state, spare["daemon"] = "alive", "spare"
    lan.publish()
    assert echoes(remote)

    a.machine.kill()  # a flow that begins during a firewall reload is tracked without translation
    a.run(
        "nft", "flush ruleset; add table other; add chain other c { type filter hook input priority 0; ct state new; }"
    )
    client = lan.enter_context(a.socket(socket.SOCK_DGRAM))
    client.sendto(b"lost", (db, 53))
    a.call(a.machine.start)
    wait_until(lambda: "restoring it" in a.machine.log())
    lan.publish()
    client.connect((db, 53))
    assert echoes(remote)


def test_services_on_the_hosts_network_and_on_passed_sockets(lan):
    a, b = lan.node("a"), lan.node("b")
    b.machine.sandbox("shop", network="host")
    serve = {"executable": "/bin/guest", "arguments": ["serve", "3"], "tcp-ports": {"8080": {"fd": 3}}}
    a.machine.image("first", {"passed": serve})
    b.machine.image(
        "first", {"host": {**serve, "arguments": ["listen", "8080"], "tcp-ports": {}, "readiness": {"tcp": "8080"}}}
    )
    lan.schedule["roles"] = {"shop": {"services": {"db": {"listen": [8080]}}}}
    lan.place(a, "shop", db_passed="passed")
    lan.place(b, "shop", db_host="host")
    start(lan, a, b)
    for client in (a.container("shop/db_passed.0"), b.container("shop/db_host.0")):
        assert {client.fetch(client.resolve("db"), 8080) for _ in range(50)} == {"shop/db_passed.0", "shop/db_host.0"}


def test_a_range_that_the_host_already_uses_is_refused(lan):
    a = lan.node("a", **{"service-addresses": "192.0.0.0/16"})
    lan.place(a, "shop")
    done = a.call(a.machine.command, "fetch")
    assert done.returncode != 0 and "`service-addresses` 192.0.0.0/16 contains 192.0.2.0/24" in done.stderr
    assert a.run("nft", "list", "ruleset") == ""
