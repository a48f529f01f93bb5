"""Translate `networks` and `extra_hosts`: which services reach each other, and which reach the outside."""

from __future__ import annotations

from manor.compose.parser.model import Data
from manor.compose.service import Service
from manor.compose.spec import NetworkSpec
from manor.lithos.formats.field_types import HOST_GATEWAY


def _attached(service: Service) -> dict[str, NetworkSpec]:
    project = service.project
    declared = {key: project.spec.networks.get(key, NetworkSpec()) for key in service.spec.networks or ["default"]}
    return {network.name or f"{project.name}_{key}": network for key, network in declared.items()}


def network_names(service: Service) -> list[str]:
    """Return the names of the service's networks. Two services reach each other if they have one in common."""
    if service.spec.network_mode == "none":
        return [f"{service.project.name}_{service.name}.none"]
    return sorted(_attached(service))


def is_internal(service: Service) -> bool:
    """Whether the service reaches nothing outside its networks."""
    return service.spec.network_mode == "none" or all(network.internal for network in _attached(service).values())


def extra_hosts(service: Service) -> dict[str, str]:
    """Return name -> address or `host-gateway`."""
    return dict(entry.partition("=")[::2] for entry in service.spec.extra_hosts)


def network_options(service: Service) -> Data:
    """Return the service's options in a lithos container config."""
    for index, entry in enumerate(service.spec.extra_hosts):
        name, _, address = entry.partition("=")
        if address == HOST_GATEWAY:
            remedy = "only ports in `open-host-ports` of its master.yaml are open, by default 53, 80 and 443"
            service.warn(("extra_hosts", index), f"`{name}` is the node that runs the instance; {remedy}")
    internal = is_internal(service) or None
    return {"networks": network_names(service), "internal": internal, "extra-hosts": extra_hosts(service)}
