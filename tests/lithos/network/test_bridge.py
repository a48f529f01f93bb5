"""`network: bridged`, with lithos and a neighbouring host each in a network namespace of the test."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import threading
from collections.abc import Iterator

import pytest

from manor.host.kernel import namespaces, netlink
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network.bridge import make_bridge
from tests.lithos.machine import PATIENCE_S, Machine, shell
from tests.waiting import wait_until

pytestmark = pytest.mark.system

OUTSIDE, HOST = "192.0.2.2", "192.0.2.1"
PATH = {"PATH": "/bin"}


@pytest.fixture
def networks() -> Iterator[tuple[int, int]]:
    """A host's network, and a neighbour's, joined by a cable."""
    host, outside = namespaces.new_network_namespace(), namespaces.new_network_namespace()
    namespaces.in_network_namespace(host, lambda: netlink.create_veth("cable", "cable", outside))
    netlink.configure(host, "cable", f"{HOST}/24")
    netlink.configure(outside, "cable", f"{OUTSIDE}/24")
    yield host, outside
    os.close(host)
    os.close(outside)


@contextlib.contextmanager
def answering(network: int, address: str, port: int, word: bytes) -> Iterator[None]:
    """Somebody who says a word to whoever connects."""
    server = namespaces.in_network_namespace(network, lambda: socket.create_server((address, port)))

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = server.accept()
                connection.sendall(word + b"\n")
                connection.close()

    thread = threading.Thread(target=serve)
    thread.start()
    yield
    server.shutdown(socket.SHUT_RDWR)
    server.close()
    thread.join()


def ask(network: int, address: str, port: int, within_s: float = PATIENCE_S) -> str:
    """What somebody there is told; raises OSError."""

    def inside() -> str:
        with socket.create_connection((address, port), timeout=within_s) as connection:
            connection.shutdown(socket.SHUT_WR)
            return connection.makefile().readline().strip()

    return namespaces.in_network_namespace(network, inside)


def test_the_rules_of_a_bridge_come_back_after_a_firewall_was_loaded_anew() -> None:
    def story() -> None:
        make_bridge(MasterConfig())
        subprocess.run(["nft", "flush", "ruleset"], check=True)
        make_bridge(MasterConfig())
        listed = subprocess.run(["nft", "list", "table", "ip", "lithos0"], check=True, capture_output=True, text=True)
        assert 'oifname "lithos0" drop' in listed.stdout
        assert listed.stdout.count("masquerade") == 1

    network = namespaces.new_network_namespace()
    namespaces.in_network_namespace(network, story)
    os.close(network)


def test_a_bridged_container_reaches_out_and_is_reached_by_its_ports_only(
    machine: Machine, networks: tuple[int, int]
) -> None:
    host, outside = networks
    machine.sandbox("shop", network="bridged")
    look = """
    echo "outside: $(busybox nc -w 60 192.0.2.2 7000 < /dev/null)"
    busybox nc -w 2 127.0.0.1 7001 < /dev/null && echo reached the host || echo refused by loopback
    busybox ip -4 -o addr show eth0 | busybox awk '{print "address " $4}'
    busybox nc -w 2 $OTHER 7002 < /dev/null && echo reached another || echo no other
    exec guest listen 7002
    """
    configs = {
        "web": {"executable": "/bin/guest", "arguments": ["serve", "3"], "tcp-ports": {"8080": {"fd": 3}}},
        "a": {**shell(look, environ={**PATH, "OTHER": "10.214.0.3"}), "readiness": {"tcp": "7002", "timeout": 3}},
        "b": {**shell(look, environ={**PATH, "OTHER": "10.214.0.2"}), "readiness": {"tcp": "7002", "timeout": 3}},
    }
    machine.image("first", configs)
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in configs})
    with answering(outside, OUTSIDE, 7000, b"hello"), answering(host, "127.0.0.1", 7001, b"host"):
        namespaces.in_network_namespace(host, machine.start)
        machine.wait_states(a_0="ready", b_0="ready", web_0="ready")
        wait_until(lambda: machine.said("no other") == 2, machine.describe)
        assert machine.said("outside: hello") == 2 and machine.said("refused by loopback") == 2
        assert ask(outside, HOST, 8080).startswith("shop/web.0 ")
        addresses = {machine.record(f"shop/{name}.0").address for name in configs}
        assert addresses == {"10.214.0.2", "10.214.0.3", "10.214.0.4"}
        own = machine.record("shop/a.0").address
        assert own is not None
        assert machine.output(process="a").count(f"address {own}/16") == 1

        def nft(*words: str) -> str:
            done = subprocess.run(["nft", *words], capture_output=True, text=True)
            return done.stdout

        namespaces.in_network_namespace(host, lambda: nft("flush", "ruleset"))  # as a firewall that is loaded anew
        wait_until(
            lambda: "drop" in namespaces.in_network_namespace(host, lambda: nft("list", "ruleset")), machine.describe
        )
        netlink.configure(outside, "cable", None, gateway=HOST)
        with pytest.raises(TimeoutError):
            ask(outside, own, 7002, within_s=3)
        assert ask(host, own, 7002).startswith("shop/a.0 "), "the machine itself may, as its probes do"
        assert machine.stop() == 0
    # The kernel takes a network away some time after its last process.
    wait_until(
        lambda: namespaces.in_network_namespace(host, netlink.link_names) == ["lo", "cable"], "the end of all links"
    )
    rules = namespaces.in_network_namespace(
        host, lambda: subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
    )
    assert rules == ""
