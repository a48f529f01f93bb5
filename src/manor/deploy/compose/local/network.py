"""The rootless network of `manor up`: one namespace per service on vagga's bridge.

The bridge's helper process also serves DNS. slirp4netns, attached to the bridge, is the gateway and the
upstream DNS server. Routes in each namespace keep separate networks apart.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.deploy.compose.local import channel
from manor.deploy.compose.local.resolvers import Reach, plan_reach, start_resolvers
from manor.deploy.compose.network_mode import is_on_host_network, network_owner
from manor.deploy.compose.networks import extra_hosts
from manor.deploy.compose.parser.short_syntax import parse_port_range
from manor.deploy.compose.process import default_hostname, hostname
from manor.deploy.compose.service import Service
from manor.host.kernel import namespaces, netlink
from manor.host.kernel.rtnetlink import Change, change_route
from manor.host.lithos_files.field_types import HOST_GATEWAY
from manor.lithos.network import dns
from manor.lithos.network.links import allow_unprivileged_sockets
from manor.vagga.id_ranges import Maps
from manor.vagga.project.config import BRIDGE, NETWORK
from manor.vagga.run.bridge import Bridge, Gateway, create_node, forward_port, with_bridge

GATEWAY, NAME_SERVER = NETWORK[2], NETWORK[3]  # fixed by slirp4netns; the gateway's address reaches the host
LOOPBACK: Final = "127.0.0.1"
GATEWAY_DEVICE: Final = "tap0"
_DEFAULT_ROUTE: Final = "0.0.0.0/0"
FIRST_ADDRESS: Final = 20
LOW_PORT_OFFSET: Final = 8000  # for ports that only root may open: 80 becomes 8080


class Namespaces(NamedTuple):
    """Descriptors of the shared user namespace and of each service's network namespace, if it has its own."""

    user: int
    networks: dict[str, int]
    helper: socket.socket | None = None  # for `update_network`


class PublishedPort(NamedTuple):
    listener: socket.socket
    service: str
    target: int

    @property
    def address(self) -> str:
        host, port, *_ = self.listener.getsockname()
        return f"{host}:{port}"


def assign_addresses(services: Sequence[Service], taken: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the address of each service that has a network namespace of its own, after those that are `taken`."""
    owners = [
        service.name
        for service in services
        if network_owner(service).name == service.name and not is_on_host_network(service)
    ]
    owners = list(dict.fromkeys([*taken, *owners]))
    if NETWORK[FIRST_ADDRESS] + len(owners) > BRIDGE:
        raise ManorError("the local network has no free address; run `manor down --local` first")
    return {name: str(NETWORK[FIRST_ADDRESS + number]) for number, name in enumerate(owners)}


def plan_network(service: Service, services: Sequence[Service]) -> Reach:
    return plan_reach(service, services, assign_addresses(services), str(NAME_SERVER))


def resolver_files(service: Service, services: Sequence[Service], reach: Reach | None = None) -> dict[str, str]:
    """Return a service's /etc/hosts and /etc/resolv.conf. By default, it reaches only `services`."""
    owner = network_owner(service)
    if is_on_host_network(service):
        names = {hostname(service) or default_hostname(service): LOOPBACK}
        gateway = LOOPBACK
        servers = owner.spec.dns or _machine_name_servers()
    else:
        reach = reach or plan_network(owner, services)
        names = reach.zone.hosts
        gateway = str(GATEWAY)
        servers = [dns.ADDRESS] if reach.has_resolver else reach.upstreams
    hosts = [("localhost", LOOPBACK), *extra_hosts(service), *names.items()]
    hosts.append(("host.docker.internal", HOST_GATEWAY))
    resolver: list[tuple[str, ...]] = [("nameserver", server) for server in servers]
    if owner.spec.dns_search:
        resolver.append(("search", *owner.spec.dns_search))
    resolver.append(("options", "ndots:0"))
    entries: list[tuple[str, ...]] = [
        (gateway if address == HOST_GATEWAY else address, name) for name, address in hosts
    ]
    for word in (word for row in (*entries, *resolver) for word in row if not re.fullmatch(r"[\w.:-]+", word)):
        service.error((), f"{word!r} is not a host name or address; use letters, digits, `.` and `-`")
    files = {"/etc/hosts": entries, "/etc/resolv.conf": resolver}
    return {path: "".join(f"{' '.join(row)}\n" for row in rows) for path, rows in files.items()}


def update_hosts(file: Path, before: Reach, after: Reach) -> None:
    """Edit a running container's /etc/hosts in place, and keep the lines that it has added."""
    old = [f"{address} {name}".encode() for name, address in before.zone.hosts.items()]
    new = [f"{address} {name}".encode() for name, address in after.zone.hosts.items()]
    if set(old) != set(new):
        with contextlib.suppress(FileNotFoundError, PermissionError), open(file, "r+b") as hosts:  # DNS has them too
            kept = [line for line in hosts.read().splitlines() if line not in old]
            hosts.seek(0)
            hosts.write(b"\n".join([*kept, *new, b""]))
            hosts.truncate()


def _machine_name_servers() -> list[str]:
    with contextlib.suppress(OSError), open("/etc/resolv.conf", encoding="latin-1") as file:
        return re.findall(r"(?m)^nameserver[ \t]+([0-9A-Fa-f.:]+)\s*$", file.read())
    return []


def publish_ports(service: Service, skipped: Collection[int] = ()) -> Iterator[PublishedPort]:
    """Open the service's ports, on loopback unless the file names an address. `skipped`: port numbers."""
    for index, port in enumerate([] if is_on_host_network(service) else service.spec.ports):
        if port.protocol != "tcp":
            service.warn(("ports", index), "`manor up` publishes only TCP ports; other services can reach this one")
            continue
        host = port.host_ip or LOOPBACK
        published = port.published or "0"
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            number = parse_port_range(published)[0]
            if number in skipped or (number < 1024 and number + LOW_PORT_OFFSET in skipped):
                continue
            try:
                listener = socket.create_server((host, number), family=family)
            except PermissionError:
                service.warn(("ports", index), f"port {number} needs root; using {number + LOW_PORT_OFFSET} instead")
                listener = socket.create_server((host, number + LOW_PORT_OFFSET), family=family)
        except ValueError as error:
            service.error(("ports", index), str(error))
        except OSError as error:
            cause = os.strerror(error.errno or 0)
            service.error(("ports", index), f"cannot listen on {host}:{published}: {cause}; free or change the port")
        else:
            yield PublishedPort(listener, service.name, port.target)


def with_network(
    maps: Maps,
    addresses: Mapping[str, str],
    ports: Sequence[PublishedPort],
    run: Callable[[Namespaces], int],
    plans: Mapping[str, Reach] = {},
) -> int:
    """Create the network, call `run` in this process, and tear the network down."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    def prepare(_nodes: object) -> None:
        Thread(target=_Helper().serve, args=(theirs,), daemon=True).start()

    def run_on(bridge: Bridge) -> int:
        theirs.close()
        network = Namespaces(bridge.user, {}, ours)
        try:
            update_network(network, addresses, ports, plans)
            return run(network)
        finally:
            for fd in network.networks.values():
                os.close(fd)

    with ours, theirs, contextlib.ExitStack() as held:
        gateway = Gateway(partial(_start_gateway, held=held), GATEWAY_DEVICE, str(GATEWAY), ())
        return with_bridge(maps, {}, [], run_on, gateway=gateway, prepare=prepare)


def update_network(
    network: Namespaces, addresses: Mapping[str, str], ports: Sequence[PublishedPort], plans: Mapping[str, Reach]
) -> None:
    """Create the missing namespaces, forward these ports too, and apply the plans."""
    assert network.helper is not None
    for name, path in channel.call(network.helper, (addresses, ports, plans)).items():
        if name not in network.networks:
            network.networks[name] = os.open(path, os.O_RDONLY)


class _Helper:
    """Carries out `update_network` in the bridge's helper process, which has the privileges."""

    def __init__(self) -> None:
        self._nodes: dict[str, int] = {}
        self._routes: dict[str, set[str]] = {}
        self._has_gateway = GATEWAY_DEVICE in netlink.link_names()
        self._update_resolvers = start_resolvers({})

    def serve(self, peer: socket.socket) -> None:
        with peer, contextlib.suppress(ConnectionError):
            while True:
                try:
                    self._update(*channel.receive(peer))
                except OSError as error:
                    channel.send(peer, error)
                else:
                    channel.send(peer, {name: f"/proc/{os.getpid()}/fd/{fd}" for name, fd in self._nodes.items()})

    def _update(self, addresses: Mapping[str, str], ports: Sequence[PublishedPort], plans: Mapping[str, Reach]) -> None:
        for name, address in addresses.items():
            if name not in self._nodes:
                self._nodes[name] = create_node(len(self._nodes), address)
                namespaces.in_network_namespace(self._nodes[name], allow_unprivileged_sockets)
            if name in plans or name not in self._routes:
                namespaces.in_network_namespace(self._nodes[name], partial(self._route, name, plans.get(name)))
        self._update_resolvers({self._nodes[name]: plan for name, plan in plans.items()})
        for port in ports:
            Thread(target=_forward, args=(port, addresses[port.service]), daemon=True).start()

    def _route(self, name: str, plan: Reach | None) -> None:
        """Update the routes of a service's namespace. Every route but the default one makes an address unreachable."""
        wanted = set(plan.blocked if plan else ())
        if plan and plan.is_internal:
            wanted |= {str(GATEWAY), str(NAME_SERVER)}
        elif self._has_gateway:
            wanted.add(_DEFAULT_ROUTE)
        present = self._routes.get(name, set())
        for change, destinations in ((Change.DELETE, present - wanted), (Change.REPLACE, wanted - present)):
            for destination in destinations:
                if destination == _DEFAULT_ROUTE:
                    change_route(change, destination, "eth0", gateway=str(GATEWAY))
                else:
                    change_route(change, destination, None)
        self._routes[name] = wanted


def _forward(port: PublishedPort, address: str) -> None:
    with port.listener:
        forward_port(port.listener.fileno(), address, port.target)


def _start_gateway(pid: int, held: contextlib.ExitStack) -> bool:
    """Start slirp4netns in the helper's namespace. It exits when its stdin closes, so also if this process dies."""
    ready, signals_ready = os.pipe()
    words = ["slirp4netns", f"--cidr={NETWORK}", f"--ready-fd={signals_ready}", "--exit-fd=0", str(pid)]
    words.append(GATEWAY_DEVICE)
    cause = "slirp4netns failed; check that you can open /dev/net/tun"
    try:
        process = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            pass_fds=[signals_ready], start_new_session=True,
        )  # fmt: skip
        held.enter_context(process)
    except (FileNotFoundError, PermissionError):  # the latter if PATH also has a directory that is closed to the user
        cause = "install the package `slirp4netns`"
    os.close(signals_ready)
    with open(ready, "rb", buffering=0) as pipe:
        started = bool(pipe.read(1))
        if not started:
            warn(f"services can reach only each other: {cause}")
    return started
