"""Pause the Compose project's store, as a volume command does, and send it requests from the nodes."""

import contextlib
import select
import socket

from manor.host.kernel import namespaces
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.service_map_file import read_service_map
from manor.lithos.network.routing import virtual_ip
from manor.model.cluster_actions import LockVolume, UnlockVolume
from tests.waiting import NODE_ERRORS, wait_until

LOCK = {"volume": "counter/visits", "id": "chaos"}
STORE_PORT = 9000


def _store(node):
    return read_service_map(node.path("/var/lib/verwalter/services.json")).services["counter/store"]


@contextlib.contextmanager
def paused_store(bed):
    def pauses():
        return [_store(node).pause for node in bed.nodes.values()]

    def has_stopped():
        return all(pause and pause.has_stopped for pause in pauses())

    def unlock():
        bed.book.apply(UnlockVolume(**LOCK))
        return True

    # The store serves before the leader ends its pause. A lock in between continues that pause, with `has_stopped` set.
    wait_until(lambda: not any(pauses()), "an earlier pause has ended", within_s=60, tolerate=NODE_ERRORS)
    bed.book.apply(LockVolume(**LOCK, reason="a test", replaces_data=""))
    try:
        wait_until(has_stopped, "the store is paused", within_s=60, tolerate=NODE_ERRORS)
        yield
    finally:
        wait_until(unlock, "the volume is unlocked", tolerate=NODE_ERRORS)


def send_waiting_request(node):
    connection = namespaces.in_network_namespace(f"/proc/{node.pid}/ns/net", socket.socket)
    connection.settimeout(120)
    connection.connect((virtual_ip(MasterConfig(), _store(node)), STORE_PORT))
    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
    assert not select.select([connection], [], [], 0.2)[0], "the request does not wait"
    return connection


def read_status(connection):
    with connection, connection.makefile("rb") as response:
        return int(response.readline().split()[1])
