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
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from manor.compose.local.resolvers import Reach, plan_reach, start_resolvers
from manor.compose.network_mode import is_on_host_network, network_owner
from manor.compose.networks import extra_hosts
from manor.compose.parser.short_syntax import parse_port_range
from manor.compose.process import default_hostname, hostname
from manor.compose.service import Service
from manor.kernel import namespaces, netlink
from manor.lithos.formats.field_types import HOST_GATEWAY
from manor.lithos.network import dns
from manor.lithos.network.links import allow_unprivileged_sockets
from manor.vagga.id_ranges import Maps
from manor.vagga.project.config import NETWORK
from manor.vagga.run.bridge import Bridge, Forward, Gateway, with_bridge

GATEWAY, NAME_SERVER = NETWORK[2], NETWORK[3]  # fixed by slirp4netns; the gateway's address reaches the host
LOOPBACK: Final = "127.0.0.1"
GATEWAY_DEVICE: Final = "tap0"
FIRST_ADDRESS: Final = 20
LOW_PORT_OFFSET: Final = 8000  # for ports that only root may open: 80 becomes 8080


class Namespaces(NamedTuple):
    """Descriptors of the shared user namespace and of each service's network namespace, if it has its own."""

    user: int
    networks: dict[str, int]


class PublishedPort(NamedTuple):
    listener: socket.socket
    service: str
    target: int


def assign_addresses(services: Sequence[Service]) -> dict[str, str]:
    """The address of each service that has a network namespace of its own."""
    owners = [one.name for one in services if network_owner(one).name == one.name and not is_on_host_network(one)]
    return {name: str(NETWORK[FIRST_ADDRESS + number]) for number, name in enumerate(owners)}


def plan_network(service: Service, services: Sequence[Service]) -> Reach:
    return plan_reach(service, services, assign_addresses(services), str(NAME_SERVER))


def resolver_files(service: Service, services: Sequence[Service]) -> dict[str, str]:
    """Return a service's /etc/hosts and /etc/resolv.conf."""
    owner = network_owner(service)
    if is_on_host_network(service):
        names = {hostname(service) or default_hostname(service): LOOPBACK}
        gateway, servers = LOOPBACK, owner.spec.dns or _machine_name_servers()
    else:
        reach = plan_network(owner, services)
        names, gateway = reach.zone.hosts, str(GATEWAY)
        servers = [dns.ADDRESS] if reach.has_resolver else reach.upstreams
    hosts = [("localhost", LOOPBACK), *extra_hosts(service), *names.items()]
    hosts.append(("host.docker.internal", HOST_GATEWAY))
    resolver: list[tuple[str, ...]] = [("nameserver", server) for server in servers]
    resolver += [("search", *domains)] if (domains := owner.spec.dns_search) else []
    resolver.append(("options", "ndots:0"))
    entries: list[tuple[str, ...]] = [
        (gateway if address == HOST_GATEWAY else address, name) for name, address in hosts
    ]
    for word in (word for row in (*entries, *resolver) for word in row if not re.fullmatch(r"[\w.:-]+", word)):
        service.error((), f"{word!r} is not a host name or address; use letters, digits, `.` and `-`")
    files = {"/etc/hosts": entries, "/etc/resolv.conf": resolver}
    return {path: "".join(f"{' '.join(row)}\n" for row in rows) for path, rows in files.items()}


def _machine_name_servers() -> list[str]:
    with contextlib.suppress(OSError), open("/etc/resolv.conf", encoding="latin-1") as file:
        return re.findall(r"(?m)^nameserver[ \t]+([0-9A-Fa-f.:]+)\s*$", file.read())
    return []


def publish_ports(service: Service) -> Iterator[PublishedPort]:
    """Open the service's ports, on loopback unless the file names an address."""
    for index, port in enumerate([] if is_on_host_network(service) else service.spec.ports):
        if port.protocol != "tcp":
            service.warn(("ports", index), "`manor up` publishes only TCP ports; other services can reach this one")
            continue
        host, published = port.host_ip or LOOPBACK, port.published or "0"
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
    internal = {name for name, plan in plans.items() if plan.is_internal}

    def prepare(networks: Mapping[str, int]) -> None:
        for name, namespace in networks.items():
            blocked = plans[name].blocked if name in plans else []
            _configure(namespace, [*blocked, str(GATEWAY), str(NAME_SERVER)] if name in internal else blocked)
        start_resolvers({networks[name]: plan for name, plan in plans.items()})

    def run_on(bridge: Bridge) -> int:
        return run(Namespaces(bridge.user, bridge.nodes))

    forwards = [Forward(port.listener.fileno(), port.service, port.target) for port in ports]
    with contextlib.ExitStack() as held:
        gateway = Gateway(partial(_start_gateway, held=held), GATEWAY_DEVICE, str(GATEWAY), addresses.keys() - internal)
        return with_bridge(maps, addresses, forwards, run_on, gateway=gateway, prepare=prepare)


def _configure(namespace: int, blocked: Sequence[str]) -> None:
    namespaces.in_network_namespace(namespace, allow_unprivileged_sockets)
    if blocked:
        namespaces.in_network_namespace(namespace, lambda: netlink.make_unreachable(blocked))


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
        if not (started := bool(pipe.read(1))):
            print(f"manor up: warning: services can reach only each other: {cause}", file=sys.stderr)
    return started
