"""Released functions that read or edited a release as a document."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import to_builtins
from msgspec.structs import replace

from manor.client.connection import Connection
from manor.compatibility.retired.deployment.checks import describe_volumes, fit_updates
from manor.compatibility.retired.release_passes import limit_databases, record_seeds
from manor.compose.mounts import external_volumes
from manor.compose.parser.model import Project
from manor.compose.records import hostname_record, image_source
from manor.compose.spec import ProjectSpec
from manor.delivery.project_section import MountRecord
from manor.deployment.assemble.from_images import find_volume_mounts
from manor.deployment.release import BuiltRelease
from manor.lithos.formats.container import ContainerConfig
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo

EXTERNAL_KEY: Final = "external_volumes"
FORMAT_KEY: Final = "container_format"
HOSTNAME_KEY: Final = "hostname"
SEEDS: Final = "seeds"


def built_daemons(release: Any) -> Iterator[tuple[str, dict[str, Any], Path, ContainerConfig]]:
    for name, _, root, config in release.built(release.spec.daemons):
        yield name, release.metadata["daemons"][name], root, config


def review_databases(project: Project, release: BuiltRelease) -> Iterator[str]:
    warnings: list[str] = []
    limit_databases(project, release, warnings.append)
    yield from warnings


def review_volumes(
    project: Project, release: BuiltRelease, current: ReleaseSpec, existing: Collection[str]
) -> Iterator[str]:
    return describe_volumes(project, record_seeds(release), current, existing)


def stop_first_without_room(reads: Connection, release: BuiltRelease, role: RoleInfo) -> list[str]:
    warnings: list[str] = []
    fit_updates(reads, release, role, warnings.append)
    return warnings


def describe_mounts(volumes: Mapping[str, object]) -> Any:
    return to_builtins(find_volume_mounts(volumes))


def record_external_volumes(release: dict[str, Any], project: Project) -> None:
    if names := external_volumes(project):
        release[EXTERNAL_KEY] = names


def record_hostnames(release: dict[str, Any], project: ProjectSpec, kept: Mapping[str, str]) -> None:
    for name, daemon in release["daemons"].items():
        daemon[HOSTNAME_KEY] = to_builtins(hostname_record(project, name, kept))


def record_image_sources(release: ReleaseSpec, project: Project) -> ReleaseSpec:
    return release.map_services(lambda name, record: replace(record, source=image_source(project, name)))


def has_shipped_volumes(release: BuiltRelease) -> bool:
    return bool(release.spec.shipped_volumes)


def is_in_roles_file(role: RoleInfo) -> bool:
    return role.is_in_roles_file


def mounts_of(release: ReleaseSpec) -> list[MountRecord]:
    return release.mounts


def volumes_of(release: ReleaseSpec, key: str = "named_volumes") -> Any:
    return getattr(release, key)


class ProjectRelease(ReleaseSpec, frozen=True):
    def write_to(self, document: dict[str, Any]) -> None:
        sections = dict(replace(self, decoded_from={}).document)
        for kind in ("daemons", "commands"):
            for name, record in sections.pop(kind, {}).items():
                document[kind][name].update(record)
        document.update(sections)
