"""Record in a release which services use the node that they run on."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from manor.deployment.release import BuiltRelease
from manor.lithos.formats.container import ContainerConfig
from manor.lithos.formats.field_types import HOST_GATEWAY


def record_host_access(release: BuiltRelease, configs: Mapping[str, ContainerConfig]) -> BuiltRelease:
    """List the services that use the host's network or gateway in the release's `project` section, for the guarantees.

    `configs` is by service.
    """
    if release.spec.project is None:
        return release
    host_network = sorted(str(name) for name, config in configs.items() if config.host_network)
    host_gateway = sorted(str(name) for name, config in configs.items() if _names_gateway(config))
    section = replace(release.spec.project, host_network=host_network, host_gateway=host_gateway)
    return release.with_spec(replace(release.spec, project=section))


def _names_gateway(config: ContainerConfig) -> bool:
    return any(
        addresses == HOST_GATEWAY if isinstance(addresses, str) else HOST_GATEWAY in addresses
        for addresses in config.extra_hosts.values()
    )
