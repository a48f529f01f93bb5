"""Translate `networks` and `extra_hosts`: which services reach each other, and which reach the outside."""

from __future__ import annotations

import re
from typing import Final

from manor.deploy.compose.network_mode import network_owner
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import NetworkSpec, ProjectSpec
from manor.host.lithos_files.field_types import HOST_GATEWAY, contains
from manor.host.lithos_files.master_config import MasterConfig
from manor.model.allowances import Allowances

_SERVER: Final = re.compile("db|database|sql|postgres|^pg|redis|mongo|amqp|smtp|mail", re.IGNORECASE)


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


def addresses_by_name(service: Service) -> dict[str, str | list[str]]:
    by_name: dict[str, list[str]] = {}
    for name, address in extra_hosts(service):
        by_name.setdefault(name, []).append(address)
    return {name: addresses if addresses[1:] else addresses[0] for name, addresses in by_name.items()}


def warn_of_closed_ports(service: Service) -> None:
    """Warn of each name or address under which the service seems to use a closed port of a node."""
    nodes = () if is_internal(service) else service.target.node_addresses
    for index, entry in enumerate(service.spec.extra_hosts):
        name, _, address = entry.partition("=")
        if address != HOST_GATEWAY and address not in nodes:
            continue
        node = "the node that runs the instance" if address == HOST_GATEWAY else "a node"
        if advice := _closed_ports(service, _ports_at(service, name), is_used=True):
            service.warn(("extra_hosts", index), f"`{name}` is {node}, {advice}")
    project = service.project.spec
    taken = {*project.services, *dict(extra_hosts(service))}
    for host in (host for host in nodes if host not in taken):
        # With a port that the project publishes, it is most likely the address for browsers.
        ports = _ports_at(service, host) - _published_ports(project)
        if advice := _closed_ports(service, ports, is_used=_is_server_without_port(service, host)):
            service.warn(("environment",), f"`{host}` is a node, {advice}")


def _published_ports(project: ProjectSpec) -> set[int]:
    written = (port.published for service in project.services.values() for port in service.ports)
    return {int(port) for port in written if port.isdecimal()}


def _settings(service: Service) -> str:
    spec = service.spec
    return "\n".join([*spec.variables.values(), *(spec.command or ()), *(spec.entrypoint or ())])


def _ports_by_variable(service: Service, host: str) -> dict[str, str]:
    """Return the variables such as DB_HOST that name `host`, each with the value of its DB_PORT."""
    variables = service.spec.variables
    names = (name for name, value in variables.items() if value == host and name.endswith("HOST"))
    return {name: variables.get(f"{name.removesuffix('HOST')}PORT", "") for name in names}


def _ports_at(service: Service, host: str) -> set[int]:
    """Return the ports that the service's variables and command name together with `host`."""
    written = re.findall(rf"(?<![\w.-]){re.escape(host)}:([0-9]{{1,5}})\b", _settings(service))
    written += [port for port in _ports_by_variable(service, host).values() if re.fullmatch("[0-9]{1,5}", port)]
    return {port for port in map(int, written) if 1 <= port <= 65_535}


def _is_server_without_port(service: Service, host: str) -> bool:
    """Return whether `host` is named as a database or a similar server, whose default port then applies."""
    if any(_SERVER.search(name) and not port for name, port in _ports_by_variable(service, host).items()):
        return True
    schemes = re.findall(rf"(?<![\w+])([\w+]+)://(?:[^\s/]*@)?{re.escape(host)}(?![\w.:-])", _settings(service))
    return any(map(_SERVER.search, schemes))


def _closed_ports(service: Service, ports: set[int], *, is_used: bool) -> str | None:
    """Return advice on opening these ports of a node, or None. `is_used`: it is used even if no port is known."""
    allowed = service.target.allowances or Allowances()
    closed = (port for port in sorted(ports) if not contains(MasterConfig().open_host_ports, port))
    needed = Allowances(host_ports=tuple(closed))
    if not allowed.covers(needed):
        command = allowed.missing(needed).command(service.project.name)
        return f"whose ports are closed to the project; have an administrator run `{command}`"
    if ports or allowed.host_ports or not is_used:
        return None
    command = f"{Allowances().command(service.project.name)} --host-port PORT"
    return f"with ports 53, 80 and 443 open; for another, have an administrator run `{command}`"
