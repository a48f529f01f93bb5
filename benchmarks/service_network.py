"""Service discovery with 1,000 services: the cost of a connection, and how fast a change reaches all nodes.

Three nodes in network namespaces run verwalter and lithos. Every service is scheduled on every node and has its entries
in the nftables maps, but only `db` runs containers. The peer is a direct connection to the same container.

Undeclared ports are measured from a container with `networks`, to a service on its own node and to one on another. The
peer is the instance's own address. Across nodes that crosses the tunnel too, so a second peer is a connection between
the two nodes themselves, without containers.

Most of that cost is the tunnel and the containers' links. A real network adds its latency to both sides.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn
from manor.http.trust.keys import generate_key
from tests.lithos.network.lan import CONFIGS, Host, Lan, Namespace
from tests.verwalter import fake_cantal
from tests.verwalter.cluster import SETTINGS, Cluster
from tests.waiting import wait_until

SERVICES_PER_ROLE = 10
PORT = 9000
MEMBER = {**CONFIGS["idle"], "networks": ["back"]}
MEMBERS = {"client": "a", "near": "a", "far": "b"}  # service -> node


def run(size: Size) -> Iterable[Row]:
    roles, connections, changes = (100, 500, 7) if size is Size.FULL else (1, 10, 1)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name, Lan(Path(name, "guest")) as lan:
        subprocess.run(
            ["cc", "-static", "-o", lan.guest, Path(__file__).parents[1] / "tests/lithos/guest.c"], check=True
        )
        nodes = [lan.node(name, {"member": MEMBER}) for name in "abc"]
        start_cluster(lan, nodes, Path(name), roles)
        services = f"{roles * SERVICES_PER_ROLE:,} services"
        delays = [propagation_s(nodes, nodes[turn % 3]) for turn in range(changes)]
        note = f"slowest {max(delays):.3f} s"
        yield Row(f"{services}: a crash reaches all nodes", statistics.median(delays), "s", note=note, at_most=1)

        server = nodes[0].container("shop/single-a.0")
        listener = lan.enter_context(server.call(socket.create_server, ("", PORT)))
        addresses = server.resolve("single"), server.address
        virtual, direct = in_turn(
            21, *(partial(nodes[0].call, connect_us, one, listener, connections) for one in addresses)
        )
        yield Row(f"{services}: connect to a virtual IP", virtual, "µs", "direct", direct, at_most=1.1)
        yield from undeclared_ports(lan, services, connections // 5)


def undeclared_ports(lan: Lan, services: str, connections: int) -> Iterable[Row]:
    client, near, far = (lan.hosts[node].container(f"shop/{name}-a.0") for name, node in MEMBERS.items())
    a, b = lan.hosts["a"], lan.hosts["b"]
    listeners = {one: lan.enter_context(one.call(socket.create_server, ("", PORT))) for one in (near, far, b)}
    paths = [
        (client, client.resolve("near"), near),
        (client, near.address, near),
        (client, client.resolve("far"), far),
        (client, far.address, far),
        (a, b.address, b),
    ]

    def is_open(source: Namespace, address: str, server: Namespace) -> bool:
        with source.socket(timeout=1) as probe:
            if probe.connect_ex((address, PORT)):
                return False
        listeners[server].accept()[0].close()
        return True

    for path in paths:
        wait_until(partial(is_open, *path), a.machine.describe)
    works = (partial(source.call, connect_us, to, listeners[server], connections) for source, to, server in paths)
    to_near, near_direct, to_far, far_direct, between_nodes = in_turn(105, *works)
    what = f"{services}: an undeclared port"
    yield Row(f"{what} on the same node", to_near, "µs", "direct", near_direct, at_most=1.15)
    yield Row(f"{what} on another node", to_far, "µs", "direct", far_direct, at_most=1.15)
    yield Row(f"{what} on another node", to_far, "µs", "node to node", between_nodes, at_most=1.15)


def start_cluster(lan: Lan, nodes: list[Host], directory: Path, role_count: int) -> None:
    """Start all daemons. Templates render nothing: the processes files are written here."""
    everywhere = {"instances": {"per-node": 1}, "listen": [80]}
    roles = {
        f"role{number}": {f"s{one}": everywhere for one in range(SERVICES_PER_ROLE)} for number in range(role_count)
    }
    roles["shop"] = {"db": everywhere, "single": {"listen": [PORT], "placement": {"require": ["host=a"]}}}
    for name, host in MEMBERS.items():
        roles["shop"][name] = {"networks": ["back"], "placement": {"require": [f"host={host}"]}}
    declared = {
        role: {"template": "none/v1", "sandbox": "shop" if role == "shop" else "blog", "daemons": daemons}
        for role, daemons in roles.items()
    }
    cluster = Cluster(
        directory, [node.name for node in nodes], flags=["--insecure", "--cantal-url", "http://127.0.0.1:22682"]
    )
    cluster.address = {node.name: node.address for node in nodes}
    lan.callback(cluster.close)
    (directory / "cluster.key").touch(0o600)
    (directory / "cluster.key").write_text(generate_key())
    for node in nodes:
        write = partial(cluster.write, node.name)
        write("verwalter.yaml", f"{SETTINGS}lithos: {{master: {node.machine.config}}}\n")
        write("scheduler/v1/roles.yaml", json.dumps({"schema": "1", "roles": declared}))
        write("templates/none/v1/none.render.yaml", "templates: {}\ncommands: []\n")
        for role, daemons in roles.items():
            processes = {daemon: {"image": "first", "config": "/config/idle.yaml"} for daemon in daemons}
            write(f"runtime/{role}/v1.yaml", json.dumps({"daemons": processes}))
        lan.place(node, "shop", **{"db-a": "gated", "single-a": "idle"})
        node.call(node.machine.start)
        peers = {one.name: one.address for one in nodes}
        cluster.cantal = node.call(fake_cantal.start_process, peers, {"127.0.0.1": None})
        lan.callback(lan.enter_context(cluster.cantal).kill)
        node.call(cluster.start, node.name, flags=["--storage-dir", str(node.machine.root / "var")])
    for node in nodes:
        deployed = node.machine.root / "var/deployed.json"
        wait_until(
            lambda file=deployed: file.exists() and '"shop"' in file.read_text(), partial(cluster.log, node.name)
        )
    for node in nodes:  # only now does a node have the subnet that these need
        wait_until((node.machine.root / "var/services.json").exists)
        members = {f"{name}-a": "member" for name, host in MEMBERS.items() if host == node.name}
        lan.place(node, "shop", **{"db-a": "gated", "single-a": "idle"}, **members)
        node.machine.signal(signal.SIGHUP)


def propagation_s(nodes: list[Host], victim: Host) -> float:
    """From killing an instance until every node's nftables table is without it."""
    address = nodes[0].container("shop/single-a.0").resolve("db")

    def applied_at(node: Host, endpoints: int) -> float | None:
        try:
            with open(node.machine.run_dir / "network/applied.json") as file:
                is_applied = f'"{address} . tcp . 80":"goto balance_{endpoints}"' in file.read()
                return os.fstat(file.fileno()).st_mtime if is_applied else None
        except FileNotFoundError:
            return None

    for node in nodes:
        (node.machine.images / "first/data/up").touch()
    wait_until(lambda: all(applied_at(node, 3) for node in nodes), victim.machine.describe)
    time.sleep(1)  # reports and rounds are rate-limited: measure a change in a quiet cluster
    (victim.machine.images / "first/data/up").unlink()
    started_at = time.time()
    os.kill(victim.machine.record("shop/db-a.0").main_pid, signal.SIGKILL)
    return max(wait_until(partial(applied_at, node, 2)) for node in nodes) - started_at


def connect_us(address: str, listener: socket.socket, count: int) -> float:
    """The mean time to connect, accept and close."""
    started_at = time.perf_counter()
    for _ in range(count):
        with socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no TIME_WAIT
            client.connect((address, PORT))
            accepted = listener.accept()[0]
        accepted.close()
    return (time.perf_counter() - started_at) / count * 1e6
