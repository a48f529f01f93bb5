"""What a release records of its Compose file, for the scheduler, the web UI and the next deployment."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from manor.deploy.compose.mounts import external_volumes, is_switched_on, volume_name
from manor.deploy.compose.parser.model import Project
from manor.deploy.compose.ports import listening_ports
from manor.deploy.compose.process import policy_on_cluster, restart_policy
from manor.deploy.compose.scheduling import awaited_daemons, is_paced_by_readiness, only_started_daemons
from manor.deploy.compose.service import Service
from manor.deploy.compose.spec import ProjectSpec
from manor.model.ingress.assets import parse_assets
from manor.model.release import HostnameRecord, ImageSource, ServiceRecord


def daemon_record(
    record: ServiceRecord, service: Service, services: Mapping[str, Service], update_options: Collection[str]
) -> ServiceRecord:
    """Return a record with the fields that only a daemon has. `update_options` are those that the project sets."""
    is_paced = "min-age" not in update_options and is_paced_by_readiness(service)
    return replace(
        record,
        patient=True,
        named_ports=listening_ports(service),
        rebalance=is_switched_on(service, "rebalance"),
        after_started=only_started_daemons(service, services),
        restarts_with=[name for name in awaited_daemons(service, services) if service.spec.depends_on[name].restart],
        min_age_once=is_paced,
        start_ahead=is_paced and "batch" not in update_options,
        stops_on_error=policy_on_cluster(service).condition == "auto",
        hostname=hostname_record(service.project.spec, service.name, service.target.kept_hostnames),
        assets=_assets_setting(service),
    )


def migration_retries(service: Service) -> int | None:
    """Return how often Docker would start an awaited job again after a failure, or None if there is no limit."""
    policy = restart_policy(service) if service.runs_before_deploy else None
    return 0 if policy is None or policy.condition == "no" else policy.limit


def _assets_setting(service: Service) -> str | None:
    written = service.extension.get("assets")
    if written in (None, ""):
        return None
    try:
        directory, url_path = parse_assets(written if isinstance(written, str) else "")
    except ValueError as error:
        service.error(("x-manor", "assets"), str(error))
        return None
    return f"{directory}:{url_path or '/'}"


def hostname_record(project: ProjectSpec, service: str, kept: Mapping[str, str]) -> HostnameRecord:
    return HostnameRecord(stated=str(project.services[service].hostname or ""), kept=kept.get(service))


def image_source(project: Project, process: str) -> ImageSource | None:
    """Return a service's `image` and `build`, or None for a `before-deploy` command.

    Paths are relative, so that every checkout makes the same release.
    """
    service = project.spec.services.get(process)
    if service is None:
        return None
    context = None if service.build is None else os.path.relpath(service.build.context, project.directory)
    return ImageSource(image=str(service.image) or None, build=context)


def recorded_external_volumes(project: Project, earlier: Collection[str]) -> list[str]:
    """Return the project's external volumes, with the `earlier` ones that no active service mounts."""
    mounted = {volume_name(project, key) for key in project.spec.volumes}
    unmounted = set(earlier) - mounted
    return sorted(str(name) for name in unmounted.union(external_volumes(project)))
