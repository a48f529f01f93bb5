"""Translate `network_mode`: a service on the node's own network, or in the network namespace of another service."""

from __future__ import annotations

import hashlib
from typing import Final

from msgspec.structs import replace

from manor.deploy.compose.service import Service
from manor.host.kernel.sysctls import is_network_sysctl
from manor.host.lithos_files.container import DataVolume
from manor.model.allowances import Allowances

OWN_NETWORK: Final = (None, "", "bridge", "default", "none")
ANCHOR_PATH: Final = "/.manor-network"
_PATH: Final = ("network_mode",)
_VOLUME_NAME_LENGTH_MAX: Final = 64


def _joined_name(service: Service) -> str | None:
    """Return the service that `network_mode` names, directly or by its `container_name`."""
    kind, _, name = (service.spec.network_mode or "").partition(":")
    if not name:
        return None
    for other, spec in service.project.spec.services.items():
        if (kind, name) in (("service", other), ("container", spec.container_name)):
            return other
    return None


def network_owner(service: Service) -> Service:
    """Return the service whose network settings apply to this one; usually itself."""
    seen = {service.name}
    while (name := _joined_name(service)) is not None and name not in seen:
        seen.add(name)
        service = replace(service, name=name)
    return service


def is_on_host_network(service: Service) -> bool:
    return network_owner(service).spec.network_mode == "host"


def shares_network(service: Service) -> bool:
    """Return whether the service is in the network of another, or another is in its network."""
    others = (replace(service, name=name) for name, spec in service.project.spec.services.items() if spec.network_mode)
    return _joined_name(service) is not None or any(_joined_name(other) == service.name for other in others)


def check_network_mode(service: Service) -> None:
    """Report what can work neither on a cluster nor under `manor up`."""
    mode = service.spec.network_mode
    owner = network_owner(service)
    if mode in OWN_NETWORK:
        return
    for name in filter(is_network_sysctl, service.spec.sysctls) if is_on_host_network(service) else ():
        service.error(("sysctls", name), f"the service uses the machine's network, so set `{name}` on the machine")
    if mode == "host":
        if service.spec.ports:
            service.warn(("ports",), "`ports` is ignored with `network_mode: host`, as in Docker; remove it")
    elif _joined_name(owner) is not None:
        service.error(_PATH, "these services use each other's network; remove `network_mode` from one of them")
    elif owner.name == service.name:
        remedy = "write `bridge`, `host`, `none`, or `service:NAME` with an active service of this project"
        service.error(_PATH, f"`network_mode: {mode}` is not supported; {remedy}")
    elif {"NET_ADMIN", "ALL"} & {name.upper().removeprefix("CAP_") for name in owner.spec.cap_add}:
        cause = f"`{owner.name}` cannot change routes, so this service's traffic would bypass its VPN"
        service.error(_PATH, f"{cause}; run the VPN on the nodes, and remove `network_mode`")
    else:
        for key in filter(service.get, ("ports", "dns", "dns_search")):
            service.error((key,), f"the network belongs to `{owner.name}`; move `{key}` there")


def check_on_cluster(service: Service) -> None:
    if service.spec.network_mode == "host":
        alternative = "remove it, publish `ports` and reach services by name"
        service.require_allowance(_PATH, "the node's own network", Allowances(host_network=True), alternative)
    if not shares_network(service) or service.is_command:
        return
    owner = network_owner(service)
    if (service.spec.replicas or 1) > 1 or "autoscale" in service.extension:
        remedy = "run one instance, or one on each node with `deploy.mode: global`"
        service.error(("deploy",), f"instances that share a network cannot be scaled; {remedy}")
    elif service.spec.deploy.mode != owner.spec.deploy.mode:
        service.error(_PATH, f"this service must run wherever `{owner.name}` does; give both the same `deploy.mode`")


def group_name(service: Service) -> str:
    name = network_owner(service).name
    if len(f"{name}.network") > _VOLUME_NAME_LENGTH_MAX:
        name = hashlib.blake2b(name.encode(), digest_size=8).hexdigest()
    return f"{name}.network"


def anchor_volume(service: Service) -> dict[str, DataVolume]:
    """Return the empty volume that services on one shared network mount, so that the scheduler keeps them together."""
    volume = DataVolume(name=group_name(service), read_only=True, seed=False)
    return {ANCHOR_PATH: volume} if shares_network(service) else {}
