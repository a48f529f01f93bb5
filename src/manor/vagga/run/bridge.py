"""The rootless bridge of `!Supervise` and `manor up`.

A helper process owns a user namespace, a bridge and one network namespace per node, and forwards TCP ports of the host.
Containers join these namespaces before they drop privileges.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from manor.host.kernel import namespaces, netlink
from manor.vagga.build.user_namespace import CallParent, run_in_user_namespace
from manor.vagga.id_ranges import Maps
from manor.vagga.project.config import BRIDGE, NETWORK

BLOCK_BYTES: Final = 65536
ACCEPT_AGAIN_S: Final = 0.1
BRIDGE_MAC: Final = "02:00:00:00:00:fe"


class Bridge(NamedTuple):
    """Descriptors of the user namespace, of the bridge's own network namespace, and of each node's."""

    user: int
    network: int
    nodes: dict[str, int]


class Forward(NamedTuple):
    """A listening socket on the host, and the port of a node to which its connections go."""

    listener: int
    node: str
    port: int


class Gateway(NamedTuple):
    """A way out of the network.

    Attributes:
        start: creates `device` in the network namespace of the given PID; returns False if it cannot.
        nodes: those that get a default route through `address`.
    """

    start: Callable[[int], bool]
    device: str
    address: str
    nodes: Collection[str]


def port_name(number: int) -> str:
    """Name the bridge's port for the node at this position."""
    return f"node{number}"


def create_node(number: int, address: str, gateway: str | None = None) -> int:
    """In the helper: create a network namespace on the bridge, and return its descriptor."""
    fd = namespaces.new_network_namespace()
    netlink.create_veth(port_name(number), "eth0", fd, "bridge")
    netlink.configure(fd, "eth0", f"{address}/{NETWORK.prefixlen}", gateway=gateway)
    return fd


def with_bridge(
    maps: Maps,
    addresses: Mapping[str, str],
    forwards: Sequence[Forward],
    run: Callable[[Bridge], int],
    *,
    gateway: Gateway | None = None,
    prepare: Callable[[Mapping[str, int]], None] | None = None,
) -> int:
    """Create a node for each address, call `run` in this process, and tear the network down.

    `prepare` is called in the helper, with each node's network namespace. Threads that it starts run until the end.
    """

    def hold(call_parent: CallParent) -> Any:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # containers need the network while they stop
        namespaces.unshare(namespaces.NEWNET)
        netlink.set_up("lo")
        netlink.create_bridge("bridge", f"{BRIDGE}/{NETWORK.prefixlen}", mac=BRIDGE_MAC)
        routes = {}
        if gateway is not None and call_parent([os.getpid(), None]):
            netlink.set_master(gateway.device, "bridge")
            netlink.set_up(gateway.device)
            routes = dict.fromkeys(gateway.nodes, gateway.address)
        nodes = {}
        for index, (name, address) in enumerate(addresses.items()):
            nodes[str(name)] = create_node(index, address, routes.get(name))
        if prepare is not None:
            prepare(nodes)
        for listener, node, port in forwards:
            threading.Thread(target=forward_port, args=(listener, addresses[node], port), daemon=True).start()
        return call_parent([os.getpid(), nodes])

    def respond(request: Any) -> int:
        pid, nodes = request
        if nodes is None:
            return gateway is not None and gateway.start(pid)
        with contextlib.ExitStack() as held:

            def opened(name: str) -> int:
                held.callback(os.close, fd := os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC))
                return fd

            networks = {name: opened(f"fd/{fd}") for name, fd in nodes.items()}
            return run(Bridge(opened("ns/user"), opened("ns/net"), networks))

    return int(run_in_user_namespace(maps, hold, respond))


def forward_port(listening: int, address: str, port: int) -> None:
    """Forward connections from a listening socket on the host to a node's port, until it is shut down."""
    with socket.socket(fileno=os.dup(listening)) as server:
        while True:
            try:
                outer, _ = server.accept()
            except OSError as error:
                if error.errno == errno.EINVAL:
                    return
                time.sleep(ACCEPT_AGAIN_S)  # such as too many connections; some will end
                continue
            threading.Thread(target=_connect, args=(outer, address, port), daemon=True).start()


def _connect(outer: socket.socket, address: str, port: int) -> None:
    with outer, contextlib.suppress(OSError), socket.create_connection((address, port)) as inner:
        back = threading.Thread(target=_pump, args=(inner, outer), daemon=True)
        back.start()
        _pump(outer, inner)
        back.join()


def _pump(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while block := source.recv(BLOCK_BYTES):
            target.sendall(block)
        target.shutdown(socket.SHUT_WR)
