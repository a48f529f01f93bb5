"""Record in a release which services use the node that they run on."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from manor.delivery.project_section import PROJECT_KEY, read_project_section
from manor.deployment.release import Release
from manor.lithos.formats.field_types import HOST_GATEWAY
from manor.lithos.process_config import ContainerConfig


def record_host_access(release: Release, configs: Mapping[str, ContainerConfig]) -> None:
    """List the services that use the host's network or gateway in the release's `project` section, for the guarantees.

    `configs` is by service.
    """
    section = read_project_section(release.metadata.get(PROJECT_KEY))
    host_network = sorted(str(name) for name, config in configs.items() if config.host_network)
    host_gateway = sorted(str(name) for name, config in configs.items() if _names_gateway(config))
    if section is not None and (host_network or host_gateway):
        section = msgspec.structs.replace(section, host_network=host_network, host_gateway=host_gateway)
        release.metadata[PROJECT_KEY] = msgspec.to_builtins(section)


def _names_gateway(config: ContainerConfig) -> bool:
    return any(
        addresses == HOST_GATEWAY if isinstance(addresses, str) else HOST_GATEWAY in addresses
        for addresses in config.extra_hosts.values()
    )
