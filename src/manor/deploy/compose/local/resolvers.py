"""What each service of `manor up` may reach, and its names: /etc/hosts and a DNS server at 127.0.0.11."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Thread
from typing import NamedTuple

from manor.deploy.compose.network_mode import is_on_host_network, network_owner
from manor.deploy.compose.networks import is_internal, network_names
from manor.deploy.compose.process import default_hostname
from manor.deploy.compose.service import Service
from manor.host.kernel import namespaces
from manor.lithos.network import dns
from manor.lithos.network.dns_resolver import Resolver, listen
from manor.model.network.service_map import container_name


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


class Member(NamedTuple):
    """A service's network settings. It uses the namespace of `owner`, or the machine's if that is empty."""

    name: str
    owner: str
    networks: list[str]
    aliases: list[str]
    links: list[str]
    is_internal: bool
    upstreams: list[str]
    has_resolver: bool


def network_member(service: Service) -> Member:
    spec = service.spec
    aliases = [alias for attachment in spec.networks.values() for alias in attachment.aliases]
    ports = [*(str(port.target) for port in spec.ports), *(text.split("/")[0] for text in spec.expose)]
    return Member(
        name=service.name,
        owner="" if is_on_host_network(service) else network_owner(service).name,
        networks=network_names(service),
        aliases=[
            spec.hostname or default_hostname(service),
            spec.container_name or container_name(f"{service.project.name}/{service.name}", 1),
            *filter(None, aliases),
        ],
        links=list(spec.links),
        is_internal=is_internal(service),
        upstreams=list(spec.dns),
        has_resolver=str(dns.PORT) not in ports,
    )


def plan_reach(service: Service, services: Sequence[Service], addresses: Mapping[str, str], name_server: str) -> Reach:
    return member_reach(network_member(service), [*map(network_member, services)], addresses, name_server)


def member_reach(member: Member, members: Sequence[Member], addresses: Mapping[str, str], name_server: str) -> Reach:
    hosts: dict[str, str] = {}
    blocked = []
    for other in members:
        address = addresses.get(other.owner)
        if address is None:  # it is on the machine's network
            continue
        if set(member.networks).isdisjoint(other.networks):
            if other.name == other.owner:
                blocked.append(address)
            continue
        links = [link.partition(":")[2] for link in member.links if link.startswith(f"{other.name}:")]
        for name in filter(None, [*other.aliases, *links]):
            hosts.setdefault(name, address)
        hosts[other.name] = address
    zone = dns.Zone(hosts, {f"tasks.{name}": [address] for name, address in hosts.items()}, tuple(member.networks))
    return Reach(zone, blocked, member.is_internal, member.upstreams or [name_server], member.has_resolver)


def start_resolvers(plans: Mapping[int, Reach]) -> Callable[[Mapping[int, Reach]], None]:
    """Serve DNS in each network namespace, as long as this process runs. Returns a function that applies new plans."""
    resolvers: dict[int, Resolver] = {}
    records: dict[int, dns.Records] = {}
    upstreams: dict[int, list[str]] = {}

    async def apply(plans: Mapping[int, Reach]) -> None:
        for fd, plan in plans.items():
            records[fd] = dns.Records(plan.zone)
            if fd in resolvers and (not plan.has_resolver or plan.upstreams != upstreams[fd]):
                resolvers.pop(fd).close()
            if plan.has_resolver and fd not in resolvers:
                sockets = namespaces.in_network_namespace(fd, partial(listen, dns.PORT))
                resolvers[fd] = Resolver(os.dup(fd), sockets, partial(records.__getitem__, fd), plan.upstreams)
                upstreams[fd] = plan.upstreams

    def update(plans: Mapping[int, Reach]) -> None:
        asyncio.run_coroutine_threadsafe(apply(plans), loop).result()

    loop = asyncio.new_event_loop()
    Thread(target=loop.run_forever, daemon=True).start()
    update(plans)
    return update
