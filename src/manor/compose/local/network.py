"""The rootless network of `manor up`: one namespace per service on a bridge, held by a helper process.

The helper forwards published TCP ports and serves DNS. slirp4netns, attached to the bridge, is the gateway and the
upstream DNS server. Routes in each namespace keep separate networks apart.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from manor.compose.local.resolvers import Reach, plan_reach, start_resolvers
from manor.compose.networks import extra_hosts
from manor.compose.parser.short_syntax import parse_port_range
from manor.compose.service import Service
from manor.kernel import namespaces, netlink
from manor.lithos.formats.field_types import HOST_GATEWAY
from manor.lithos.network import dns
from manor.lithos.network.links import allow_unprivileged_sockets
from manor.vagga.build.user_namespace import CallParent, run_in_user_namespace
from manor.vagga.id_ranges import Maps
from manor.vagga.project.config import BRIDGE, NETWORK
from manor.vagga.run.network import forward_port

GATEWAY, NAME_SERVER = NETWORK[2], NETWORK[3]  # fixed by slirp4netns; the gateway's address reaches the host
FIRST_ADDRESS: Final = 20
LOW_PORT_OFFSET: Final = 8000  # for ports that only root may open: 80 becomes 8080


class Namespaces(NamedTuple):
    """Descriptors of the shared user namespace and of each service's network namespace."""

    user: int
    networks: dict[str, int]


class PublishedPort(NamedTuple):
    listener: socket.socket
    service: str
    target: int


def assign_addresses(services: Sequence[Service]) -> dict[str, str]:
    return {service.name: str(NETWORK[FIRST_ADDRESS + number]) for number, service in enumerate(services)}


def plan_network(service: Service, services: Sequence[Service]) -> Reach:
    return plan_reach(service, services, assign_addresses(services), str(NAME_SERVER))


def resolver_files(service: Service, services: Sequence[Service]) -> dict[str, str]:
    """Return a service's /etc/hosts and /etc/resolv.conf."""
    reach = plan_network(service, services)
    hosts = [("localhost", "127.0.0.1"), *extra_hosts(service).items(), *reach.zone.hosts.items()]
    hosts.append(("host.docker.internal", HOST_GATEWAY))
    servers = [dns.ADDRESS] if reach.has_resolver else reach.upstreams
    resolver: list[tuple[str, ...]] = [("nameserver", server) for server in servers]
    resolver += [("search", *domains)] if (domains := service.spec.dns_search) else []
    resolver.append(("options", "ndots:0"))
    entries: list[tuple[str, ...]] = [
        (str(GATEWAY) if address == HOST_GATEWAY else address, name) for name, address in hosts
    ]
    for word in (word for row in (*entries, *resolver) for word in row if not re.fullmatch(r"[\w.:-]+", word)):
        service.error((), f"{word!r} is not a host name or address; use letters, digits, `.` and `-`")
    files = {"/etc/hosts": entries, "/etc/resolv.conf": resolver}
    return {path: "".join(f"{' '.join(row)}\n" for row in rows) for path, rows in files.items()}


def publish_ports(service: Service) -> Iterator[PublishedPort]:
    """Open the service's ports, on loopback unless the file names an address."""
    for index, port in enumerate(service.spec.ports):
        if port.protocol != "tcp":
            service.warn(("ports", index), "`manor up` publishes only TCP ports; other services can reach this one")
            continue
        host, published = port.host_ip or "127.0.0.1", port.published or "0"
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            number = parse_port_range(published)[0]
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

    def hold(call_parent: CallParent) -> Any:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # services need the network while they stop
        namespaces.unshare(namespaces.NEWNET)
        netlink.create_bridge("bridge", f"{BRIDGE}/{NETWORK.prefixlen}", mac="02:00:00:00:00:fe")
        if has_gateway := call_parent([os.getpid(), None]):
            netlink.set_master("tap0", "bridge")
            netlink.set_up("tap0")
        created = {}
        for index, (name, address) in enumerate(addresses.items()):
            created[str(name)] = fd = namespaces.new_network_namespace()
            netlink.create_veth(f"service{index}", "eth0", fd, "bridge")
            _configure(fd, address, plans.get(name), has_gateway=has_gateway)
        start_resolvers({created[name]: plan for name, plan in plans.items()})
        for listener, name, target in ports:
            threading.Thread(
                target=forward_port, args=(listener.fileno(), addresses[name], target), daemon=True
            ).start()
        return call_parent([os.getpid(), created])

    def respond(request: Any) -> int:
        pid, created = request
        if created is None:
            return _start_gateway(pid, held)

        def opened(name: str) -> int:
            held.callback(os.close, fd := os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC))
            return fd

        return run(Namespaces(opened("ns/user"), {name: opened(f"fd/{fd}") for name, fd in created.items()}))

    with contextlib.ExitStack() as held:
        return int(run_in_user_namespace(maps, hold, respond))


def _configure(namespace: int, address: str, plan: Reach | None, *, has_gateway: bool) -> None:
    blocked = [] if plan is None else plan.blocked
    if plan is not None and plan.is_internal:
        blocked, has_gateway = [*blocked, str(GATEWAY), str(NAME_SERVER)], False
    netlink.configure(
        namespace, "eth0", f"{address}/{NETWORK.prefixlen}", gateway=str(GATEWAY) if has_gateway else None
    )
    namespaces.in_network_namespace(namespace, allow_unprivileged_sockets)
    if blocked:
        namespaces.in_network_namespace(namespace, lambda: netlink.make_unreachable(blocked))


def _start_gateway(pid: int, held: contextlib.ExitStack) -> bool:
    """Start slirp4netns in the helper's namespace. It exits when its stdin closes, so also if this process dies."""
    ready, signals_ready = os.pipe()
    words = ["slirp4netns", f"--cidr={NETWORK}", f"--ready-fd={signals_ready}", "--exit-fd=0", str(pid), "tap0"]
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
        if not (started := bool(pipe.read(1))):
            print(f"manor up: warning: services can reach only each other: {cause}", file=sys.stderr)
    return started
