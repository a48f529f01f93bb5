"""A local port that leads to the verwalter API of a live node.

This process owns the port for as long as the tunnel exists. With `ssh -L`, nothing would tell whose port it is, and
a token could go to another command's cluster.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from manor.cli.services import port_relay
from manor.cli.services.service_tunnel import LOOPBACK, listen
from manor.deploy.client.wait import QUICK_S
from manor.deploy.provision.clusters import Cluster
from manor.http.client import Client, NoConnection
from manor.http.cookie_filter import CookieFilter

PAGES_PORT: Final = 8380
CHECK_EVERY_S: Final = 1.0  # often enough for the checks to share one ssh process


@contextlib.contextmanager
def tunnel(cluster: Cluster, port: int = 0) -> Iterator[Client]:
    """Forward a local port (0: any free one) to a live node, and yield a client for it."""
    agent = cluster.any_agent().pinned()
    if agent.through is None:
        yield agent
        return
    with listen(port or None, PAGES_PORT) as listener, contextlib.closing(_Forwarder(cluster, agent, listener)):
        yield Client(f"http://{LOOPBACK}:{listener.getsockname()[1]}", token=cluster.token)


def responds(agent: Client) -> bool:
    """Return whether the node sends any response within a few seconds."""
    try:
        replace(agent, answer_within_s=QUICK_S).ask("GET", "/v1/health")
    except NoConnection:
        return False
    return True


class _Forwarder:
    """Relays a listener's connections to one node, and moves to another node when that stops responding."""

    def __init__(self, cluster: Cluster, agent: Client, listener: socket.socket) -> None:
        self._cluster = cluster
        self._agent = agent
        self._listener = listener
        self._cookies = CookieFilter(cluster.token)
        self._upstreams: set[socket.socket] = set()
        self._closed = threading.Event()
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()
        threading.Thread(target=self._watch_node, daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(OSError), socket.create_connection(self._listener.getsockname()):  # wakes `accept`
            self._acceptor.join()
        self._disconnect()

    def _disconnect(self) -> None:
        for upstream in self._upstreams.copy():
            _shut_down(upstream)

    def _watch_node(self) -> None:
        is_reported = False
        while not self._closed.wait(CHECK_EVERY_S):
            try:
                if not responds(self._agent):
                    self._fail_over()
                is_reported = False
            except NoConnection as error:
                if not is_reported:
                    print(f"{error}; still trying", file=sys.stderr)
                is_reported = True

    def _fail_over(self) -> None:
        previous = self._agent
        self._agent = self._cluster.any_agent().pinned()
        if self._agent.through != previous.through:
            self._disconnect()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:  # the client has gone, or descriptors have run out
                if self._closed.wait(CHECK_EVERY_S):
                    return
                continue
            if self._closed.is_set():
                client.close()
                return
            threading.Thread(target=self._relay, args=[client], daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError, NoConnection), self._agent.keep_alive() as agent:
            assert agent.connection is not None
            upstream = agent.connection.sock
            upstream.settimeout(None)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._upstreams.add(upstream)
            sender = threading.Thread(target=self._send_requests, args=[client, upstream], daemon=True)
            sender.start()
            port_relay.copy(upstream.fileno(), client.fileno())
            _shut_down(client)
            _shut_down(upstream)
            sender.join()
            self._upstreams.remove(upstream)

    def _send_requests(self, client: socket.socket, upstream: socket.socket) -> None:
        with contextlib.suppress(OSError), client.makefile("rb") as requests:
            for chunk in self._cookies.filter_requests(requests):
                upstream.sendall(chunk)
        _shut_down(upstream, socket.SHUT_WR)


def _shut_down(connection: socket.socket, direction: int = socket.SHUT_RDWR) -> None:
    with contextlib.suppress(OSError):  # it is closed already
        connection.shutdown(direction)
