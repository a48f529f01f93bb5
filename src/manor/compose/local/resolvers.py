"""What each service of `manor up` may reach, and its names: /etc/hosts and a DNS server at 127.0.0.11."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from functools import partial
from threading import Thread
from typing import NamedTuple

from manor.compose.network_mode import network_owner
from manor.compose.networks import is_internal, network_names
from manor.compose.service import Service
from manor.kernel import namespaces
from manor.lithos.network import dns
from manor.lithos.network.resolver import Resolver, listen


class Reach(NamedTuple):
    """One service's view of the network.

    Attributes:
        blocked: the addresses of the services with which it has no network in common.
        upstreams: the DNS servers for other names.
        has_resolver: false if the service needs port 53 itself.
    """

    zone: dns.Zone
    blocked: list[str]
    is_internal: bool
    upstreams: list[str]
    has_resolver: bool


def plan_reach(service: Service, services: Sequence[Service], addresses: Mapping[str, str], name_server: str) -> Reach:
    own_networks = set(network_names(service))
    hosts: dict[str, str] = {}
    blocked = []
    for other in services:
        if (address := addresses.get(network_owner(other).name)) is None:  # it is on the machine's network
            continue
        if own_networks.isdisjoint(network_names(other)):
            blocked += [address] if other.name in addresses else []
            continue
        aliases = [alias for attachment in other.spec.networks.values() for alias in attachment.aliases]
        links = [link.partition(":")[2] for link in service.spec.links if link.startswith(f"{other.name}:")]
        for name in filter(None, [other.spec.hostname, other.spec.container_name, *aliases, *links]):
            hosts.setdefault(name, address)
        hosts[other.name] = address
    zone = dns.Zone(hosts, {f"tasks.{name}": [address] for name, address in hosts.items()})
    ports = [*(str(port.target) for port in service.spec.ports), *(text.split("/")[0] for text in service.spec.expose)]
    return Reach(zone, blocked, is_internal(service), service.spec.dns or [name_server], str(dns.PORT) not in ports)


def start_resolvers(plans: Mapping[int, Reach]) -> None:
    """Serve DNS in each network namespace, in a thread that runs as long as this process."""
    bind = partial(listen, dns.PORT)
    sockets = {fd: namespaces.in_network_namespace(fd, bind) for fd, plan in plans.items() if plan.has_resolver}

    def start(fd: int) -> Resolver:
        records = dns.Records(plans[fd].zone)
        return Resolver(os.dup(fd), sockets[fd], lambda: records, plans[fd].upstreams)

    async def serve() -> None:
        for fd in sockets:
            start(fd)
        await asyncio.Event().wait()

    Thread(target=lambda: asyncio.run(serve()), daemon=True).start()
