"""The connections of a node that was declared dead are ended, and no others."""

import contextlib
import socket
import threading
import time
from pathlib import Path

import msgspec
import pytest

from manor.host.kernel.tcp_diagnostics import list_sockets, open_channel
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network.dead_peers import SILENT_S, dead_networks
from manor.model.network.service_map import ClusterNode, ServiceMap
from tests.lithos.machine import SLEEPER, shell
from tests.lithos.network.lan import Lan
from tests.lithos.network.test_overlay import service, settle, start
from tests.waiting import wait_until

ESTABLISHED = b"\x01"
CONFIGS = {
    "member": {**SLEEPER, "networks": ["front"]},
    "echo": shell("exec /bin/busybox nc -l -p 7000 -e /bin/busybox cat"),
}


@pytest.mark.parametrize(
    ("names", "dead", "expected"),
    [
        ("abc", "", []),
        ("abc", "c", ["10.0.0.3"]),
        ("abcde", "bc", ["10.0.0.2", "10.0.0.3"]),
        ("abc", "bc", []),  # the verdict of a minority that may lead
        ("ab", "b", []),
        ("abcde", "ab", []),  # this node was cut off too, perhaps together with the other
    ],
)
def test_only_a_member_of_the_majority_ends_connections(names, dead, expected):
    nodes = {name: ClusterNode(address=f"10.0.0.{n}", dead=name in dead) for n, name in enumerate(names, 1)}
    assert dead_networks(MasterConfig(), ServiceMap(version=1, node="a", nodes=nodes)) == expected


def test_a_replacement_with_the_dead_nodes_address_keeps_its_connections():
    nodes = {
        "a": ClusterNode(address="10.0.0.1"),
        "old": ClusterNode(address="10.0.0.2", dead=True),
        "new": ClusterNode(address="10.0.0.2"),
    }
    assert dead_networks(MasterConfig(), ServiceMap(version=1, node="a", nodes=nodes)) == []


def connect(lan, client, address, server, port):
    """Return both ends of a new connection. The server listens on IPv4 and IPv6."""
    with server.call(socket.create_server, ("", port), family=socket.AF_INET6, dualstack_ipv6=True) as listener:
        near = lan.enter_context(client.socket())
        near.connect((address, port))
        listener.settimeout(near.gettimeout())
        return near, lan.enter_context(listener.accept()[0])


@contextlib.contextmanager
def keep_talking(connection):
    def talk():
        while not stop.wait(0.05):
            connection.send(b".")

    stop = threading.Event()
    thread = threading.Thread(target=talk)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def is_ended(connection):
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != ESTABLISHED


def connected_ports(host):
    with host.call(open_channel) as channel:
        return {found.port for found in list_sockets(channel) if not found.is_listening}


@pytest.mark.system
def test_servers_lose_the_silent_clients_of_a_dead_node(guest, tmp_path):
    ports = tmp_path / "ports.json"
    ports.write_bytes(msgspec.json.encode([{"service": "shop/db", "protocol": "tcp", "port": 15432}]))
    with Lan(guest) as lan:
        a = lan.node("a", CONFIGS, **{"ingress-ports-file": str(ports)})
        b, c = lan.node("b", CONFIGS), lan.node("c", CONFIGS)
        lan.schedule["roles"] = {"shop": {"services": {"db": service("front", listen=[5432]), "app": service("front")}}}
        a.machine.sandbox("blog", network="host")
        lan.place(a, "shop", db="member")
        lan.place(a, "blog", echo="echo")
        lan.place(b, "shop", app="member")
        lan.place(c, "shop", app="member")
        start(lan, a, b, c)
        db, dying, living = settle(lan, a, "shop/db.0"), settle(lan, b, "shop/app.0"), settle(lan, c, "shop/app.0")
        address = dying.resolve("db")
        assert db.call(Path("/proc/sys/net/ipv4/tcp_keepalive_time").read_text) == "60\n"

        ending = {
            "node port": connect(lan, dying, address, db, 5432),
            "overlay": connect(lan, dying, address, db, 6000),
            "published port": connect(lan, b, a.address, a, 15432),
        }
        staying = {
            "living node": connect(lan, living, address, db, 5432),
            "living overlay": connect(lan, living, address, db, 6000),
            "program of the node": connect(lan, b, a.address, a, 22),
            "still talking": connect(lan, dying, address, db, 5432),
        }
        on_host_network = lan.enter_context(b.socket())
        wait_until(lambda: on_host_network.connect_ex((a.address, 7000)) == 0)
        lan.enter_context(keep_talking(staying["still talking"][0]))
        time.sleep(SILENT_S + 0.1)

        def ended():
            return {name for name, (_, far) in (ending | staying).items() if is_ended(far)}

        b.state = "suspect"
        lan.publish(a)
        b.state = c.state = "dead"
        lan.publish(a)
        assert ended() == set() and 7000 in connected_ports(a)

        c.state = "alive"
        lan.publish(a)
        assert ended() == set(ending) and 7000 not in connected_ports(a)
