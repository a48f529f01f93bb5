"""The access rights and the names of one container. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.state import Record
from manor.lithos.network.dns import Zone
from manor.lithos.network.routing import Routes, virtual_ip
from manor.model.network.service_map import Backend, ServiceMap, container_name

# An instance must not take over a public name. So its name has no dot, or ends in a number as no top-level domain does.
_INSTANCE_NAME: Final = re.compile(r"(?ai)(?!localhost\Z)[\w-]{1,63}|([\w-]{1,63}\.){1,3}[\w-]{1,58}-\d{1,4}")

InstanceNames = dict[str, list[str]]  # a name has no address while its instance is down


class Access(NamedTuple):
    """What a container may reach.

    Containers with equal access share a link group, which identifies them to nftables.
    """

    sandbox: str
    networks: tuple[str, ...] = ()
    internal: bool = False

    @classmethod
    def of(cls, record: Record) -> Access:
        return cls(InstanceName.parse(record.name).sandbox, record.networks, record.internal)

    @property
    def key(self) -> str:
        return " ".join([self.sandbox, *self.networks, *["(internal)"] * self.internal])


def plan_instance_names(config: MasterConfig, services: ServiceMap, routes: Routes) -> dict[str, InstanceNames]:
    """Return the names of each service's instances, by its virtual IP. Local host names do not wait for the map."""
    local = {routes.overlay_addresses[instance]: hostname for instance, hostname in routes.hostnames.items()}
    planned = {}
    for name, service in services.services.items():
        if not service.networks:
            continue
        service_ip = virtual_ip(config, service)
        addresses = set(routes.pools[service_ip].addresses)
        names = {container_name(name, 1): [service_ip]}
        for backend in service.backends.values():
            names |= {host: [address] if address in addresses else [] for host, address in backend.names.items()}
        names |= {local[address]: [address] for address in sorted(addresses) if address in local}
        planned[service_ip] = {host: found for host, found in names.items() if _INSTANCE_NAME.fullmatch(host)}
    return planned


def container_zone(
    config: MasterConfig,
    services: ServiceMap,
    record: Record,
    names: Mapping[str, str],
    tasks: Mapping[str, list[str]],
    instance_names: Mapping[str, InstanceNames] = {},
) -> Zone:
    """Return the names of a container with `networks`. `tasks`: virtual IP -> the addresses of its instances.

    The names of its own service lead to its own address, so that it can bind to them.
    """
    own = _own_virtual_ip(config, services, InstanceName.parse(record.name))
    itself = {record.hostname: [record.address]} if record.hostname and record.address else {}
    instances = {
        name: [record.address] if record.address and addresses == [own] else addresses
        for service_ip in dict.fromkeys(names.values())
        for name, addresses in instance_names.get(service_ip, {}).items()
    }
    listed = {f"tasks.{name}": tasks[address] for name, address in names.items() if address in tasks}
    return Zone(
        hosts={name: (record.address or address) if address == own else address for name, address in names.items()},
        tasks=instances | itself | listed,
        networks=record.networks,
        forwards=InstanceName.parse(record.name).sandbox not in services.quiet,
    )


def _own_virtual_ip(config: MasterConfig, services: ServiceMap, instance: InstanceName) -> str | None:
    entry = instance.entry.partition("/")[2]
    for service in services.services.values():
        if service.sandbox == instance.sandbox:
            backend = service.backends.get(services.node, Backend())
            if entry in backend.entries or entry in backend.draining:
                return virtual_ip(config, service)
    return None
