"""A failed health check says where the container listens, and where the check asked."""

import asyncio
import os
import socket
from ipaddress import ip_address

import pytest

from manor.host.lithos_files.container import Probe
from manor.host.lithos_files.state import Record
from manor.lithos.events import RunProbe
from manor.lithos.instance import open_ports
from manor.lithos.instance.health_checks import Prober
from manor.lithos.master.threads import in_thread
from tests.lithos.desired_state import instance
from tests.ports import free_port


def listening_on(monkeypatch, *sockets):
    monkeypatch.setattr(
        open_ports, "listening_addresses", lambda _: [(ip_address(host), port) for host, port in sockets]
    )


def failure_of(probe, address):
    web = instance(readiness=probe)
    record = Record(
        name="shop/web.0", owner="master", config="{}", id="x", boot_id="", state="running", init_pid=1, address=address
    )
    return asyncio.run(Prober(None, in_thread).run(RunProbe(web, record, web.readiness, is_health=False))).failure


@pytest.mark.parametrize(
    ("sockets", "places"),
    [
        ([("127.0.0.11", 53)], "no TCP port"),
        ([("127.0.0.11", 53), ("10.215.0.5", 3000)], "10.215.0.5:3000, but not on localhost"),
        ([("127.0.0.1", 8000), ("127.0.0.1", 8000)], "127.0.0.1:8000"),
        ([("::", 9000), ("0.0.0.0", 80)], "0.0.0.0:80, [::]:9000"),
        ([("::", port) for port in range(1, 8)], "[::]:1, [::]:2, [::]:3, [::]:4, [::]:5 and 2 more"),
    ],
)
def test_the_sockets_of_the_program_are_listed(monkeypatch, sockets, places):
    listening_on(monkeypatch, *sockets)
    assert open_ports.describe_open_ports(1) == f"the container listens on {places}"


def test_a_real_socket_is_found_with_its_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert (ip_address("127.0.0.1"), server.getsockname()[1]) in open_ports.listening_addresses(os.getpid())


def test_a_refused_connection_names_both_places(monkeypatch):
    listening_on(monkeypatch, ("127.0.0.1", 3000))
    probe = Probe(tcp=str(port := free_port()), timeout=60.0)
    refused = f"connection to port {port}: Connection refused at"
    assert failure_of(probe, "127.0.0.2") == f"{refused} 127.0.0.2:{port}; the container listens on 127.0.0.1:3000"
    assert failure_of(probe, None) == f"{refused} 127.0.0.1:{port} and [::1]:{port}"  # the sockets are the node's


def test_a_failed_command_says_only_where_the_container_listens(monkeypatch):
    async def fails(*_):
        return "status 1"

    listening_on(monkeypatch, ("10.215.0.5", 3000))
    monkeypatch.setattr(Prober, "_execute", fails)
    assert failure_of(Probe(exec=("/check",), timeout=60.0), "10.215.0.5") == (
        'health check "/check": status 1; the container listens on 10.215.0.5:3000, but not on localhost'
    )
