"""The access rights and the names of one container. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.master_config import MasterConfig
from manor.lithos.formats.state import Record
from manor.lithos.network.dns import Zone
from manor.lithos.network.routing import virtual_ip
from manor.model.network.service_map import Backend, ServiceMap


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


def container_zone(
    config: MasterConfig, services: ServiceMap, record: Record, names: Mapping[str, str], tasks: Mapping[str, list[str]]
) -> Zone:
    """Return the names of a container with `networks`. `tasks`: virtual IP -> the addresses of its instances.

    The names of its own service lead to its own address, so that it can bind to them.
    """
    own = _own_virtual_ip(config, services, InstanceName.parse(record.name))
    itself = {record.hostname: [record.address]} if record.hostname and record.address else {}
    return Zone(
        hosts={name: (record.address or address) if address == own else address for name, address in names.items()},
        tasks=itself | {f"tasks.{name}": tasks[address] for name, address in names.items() if address in tasks},
    )


def _own_virtual_ip(config: MasterConfig, services: ServiceMap, instance: InstanceName) -> str | None:
    entry = instance.entry.partition("/")[2]
    for service in services.services.values():
        if service.sandbox == instance.sandbox:
            backend = service.backends.get(services.node, Backend())
            if entry in backend.entries or entry in backend.draining:
                return virtual_ip(config, service)
    return None
