"""Add to a release what only its built images can tell.

The compiler has written all that follows from the Compose file. The other modules of this package find the remaining
facts, and this one puts them into the release. An unchanged project must give the release that runs already, so a field
that a stored release may lack is added only to a release that is new anyway.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from manor.config.findings import Finding
from manor.deploy.compose.compiler import CompiledProject
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.assemble.architectures import record_if_rebuilt
from manor.deploy.deployment.assemble.assets import suggest_assets
from manor.deploy.deployment.assemble.databases import database_mounts, find_start_first_databases
from manor.deploy.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deploy.deployment.assemble.seeds import with_seeds
from manor.deploy.deployment.assemble.shipped_notices import counted_mounts
from manor.deploy.deployment.assemble.start_times import base_digest, may_start_slowly, up_timeout
from manor.deploy.deployment.release import BuiltRelease
from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.field_types import HOST_GATEWAY
from manor.image_delivery.releases import without_mounts
from manor.model.project_section import ProjectSection
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.updates.data_variables import find_data_variable


def finish_release(
    project: Project,
    compiled: CompiledProject,
    release: BuiltRelease,
    running: ReleaseSpec,
    node_architectures: Mapping[str, str],
    read_files: ReadFiles = read_image_files,
) -> tuple[BuiltRelease, list[Finding]]:
    """Return a Compose project's complete release, a warning for each setting that it overrides, and notices.

    Raises DeployFailed, ConfigError.
    """
    spec = release.spec
    assert spec.project is not None
    daemons = {
        service.name: replace(
            service.record,
            volume_mounts=database_mounts(project, spec, service, read_files),
            patient=may_start_slowly(service),
        )
        for service in release.built(spec.daemons)
    }
    section = replace(
        spec.project, mounts=counted_mounts(release, compiled.sources), data_variable=_data_variable(compiled.configs)
    )
    spec = replace(spec, daemons={**spec.daemons, **daemons}, project=_with_host_access(section, compiled.configs))
    spec = with_seeds(spec, release).with_role(update={**spec.update_options, "up-timeout": up_timeout(release)})
    warnings = find_start_first_databases(project, release, read_files)
    for database in warnings:
        spec = spec.with_update_order(database, None)
    spec = record_if_rebuilt(spec, running, node_architectures)
    release, notices = suggest_assets(_with_base_images(release.with_spec(spec), running), running)
    return release, [*warnings.values(), *notices]


def finish_native(release: BuiltRelease) -> BuiltRelease:
    """Return a role's complete release. The files of `--show` must give the daemons that their Compose file gave."""
    built = release.built(_slow_starters(release.spec))
    daemons = {service.name: replace(service.record, patient=may_start_slowly(service)) for service in built}
    return _with_base_images(release.with_daemons(daemons), ReleaseSpec())


def _with_base_images(release: BuiltRelease, running: ReleaseSpec) -> BuiltRelease:
    """Add the digests by which the scheduler tells a new image from a changed setting, which renames the image too."""
    if without_mounts(release.metadata).get("daemons") == without_mounts(running.document).get("daemons"):
        return release
    built = release.built(_slow_starters(release.spec))
    return release.with_daemons(
        {name: replace(record, base_image=base_digest(root)) for name, record, root, _ in built}
    )


def _slow_starters(spec: ReleaseSpec) -> dict[str, ServiceRecord]:
    return {name: daemon for name, daemon in spec.daemons.items() if daemon.patient}


def _with_host_access(section: ProjectSection, configs: Mapping[str, ContainerConfig]) -> ProjectSection:
    """List the services that use the host's network or gateway, for the guarantees."""
    return replace(
        section,
        host_network=sorted(str(name) for name, config in configs.items() if config.host_network),
        host_gateway=sorted(str(name) for name, config in configs.items() if _names_gateway(config)),
    )


def _data_variable(configs: Mapping[str, ContainerConfig]) -> str:
    """Return a variable of any service that suggests a database or queue. Of a secret, only the name tells."""
    found = (
        find_data_variable({**dict.fromkeys(config.secret_environ, ""), **config.environ})
        for config in configs.values()
    )
    return str(min(filter(None, found), default=""))


def _names_gateway(config: ContainerConfig) -> bool:
    return any(
        addresses == HOST_GATEWAY if isinstance(addresses, str) else HOST_GATEWAY in addresses
        for addresses in config.extra_hosts.values()
    )
