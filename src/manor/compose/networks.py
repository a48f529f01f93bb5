"""Translate `networks` and `extra_hosts`: which services reach each other, and which reach the outside."""

from __future__ import annotations

import re

from manor.compose.network_mode import check_on_cluster, is_on_host_network, namespace_options, network_owner
from manor.compose.parser.model import Data
from manor.compose.service import Service
from manor.compose.spec import NetworkSpec
from manor.lithos.formats.field_types import HOST_GATEWAY, contains
from manor.lithos.formats.master_config import MasterConfig
from manor.model.allowances import Allowances


def _attached(service: Service) -> dict[str, NetworkSpec]:
    project = service.project
    declared = {key: project.spec.networks.get(key, NetworkSpec()) for key in service.spec.networks or ["default"]}
    return {network.name or f"{project.name}_{key}": network for key, network in declared.items()}


def network_names(service: Service) -> list[str]:
    """Return the names of the service's networks. Two services reach each other if they have one in common."""
    owner = network_owner(service)
    if owner.spec.network_mode == "none":
        return [f"{owner.project.name}_{owner.name}.none"]
    return [] if owner.spec.network_mode == "host" else sorted(_attached(owner))


def is_internal(service: Service) -> bool:
    """Return whether the service reaches nothing outside its networks."""
    owner = network_owner(service)
    if owner.spec.network_mode in ("none", "host"):
        return owner.spec.network_mode == "none"
    return all(network.internal for network in _attached(owner).values())


def extra_hosts(service: Service) -> list[tuple[str, str]]:
    """Return names with an address or `host-gateway`. A name may have several."""
    entries = dict.fromkeys((*service.spec.extra_hosts, *network_owner(service).spec.extra_hosts))
    return [entry.partition("=")[::2] for entry in entries]


def _addresses_by_name(service: Service) -> dict[str, str | list[str]]:
    by_name: dict[str, list[str]] = {}
    for name, address in extra_hosts(service):
        by_name.setdefault(name, []).append(address)
    return {name: addresses if addresses[1:] else addresses[0] for name, addresses in by_name.items()}


def network_options(service: Service) -> Data:
    """Return the service's options in a lithos container config."""
    check_on_cluster(service)
    for index, entry in enumerate(service.spec.extra_hosts):
        name, _, address = entry.partition("=")
        if address == HOST_GATEWAY and not is_on_host_network(service) and (text := _closed_ports(service, name)):
            service.warn(("extra_hosts", index), text)
    internal = is_internal(service) or None
    options = {"networks": network_names(service), "internal": internal, "extra-hosts": _addresses_by_name(service)}
    return options | namespace_options(service)


def _closed_ports(service: Service, host: str) -> str | None:
    """Return advice on opening the node's ports that the service seems to use under the name `host`, or None."""
    spec = service.spec
    allowed = service.target.allowances or Allowances()
    texts = [*spec.variables.values(), *(spec.command or ()), *(spec.entrypoint or ())]
    mentioned = re.findall(rf"(?<![\w.-]){re.escape(host)}:([0-9]{{1,5}})\b", "\n".join(texts))
    for variable, value in spec.variables.items():  # DB_HOST with DB_PORT
        if value == host and variable.endswith("HOST"):
            mentioned += re.findall(r"\A[0-9]{1,5}\Z", spec.variables.get(f"{variable.removesuffix('HOST')}PORT", ""))
    used = sorted({port for port in map(int, mentioned) if 1 <= port <= 65_535})
    needed = Allowances(host_ports=tuple(port for port in used if not contains(MasterConfig().open_host_ports, port)))
    start = f"`{host}` is the node that runs the instance"
    if not allowed.covers(needed):
        command = allowed.missing(needed).command(service.project.name)
        return f"{start}, whose ports are closed to the project; have an administrator run `{command}`"
    if used or allowed.host_ports:
        return None
    command = f"{Allowances().command(service.project.name)} --host-port PORT"
    return f"{start}, with ports 53, 80 and 443 open; for another, have an administrator run `{command}`"
