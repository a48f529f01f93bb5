"""The released functions that each added one kind of fact to a release, as `assemble/finish.py` now does at once."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from manor.compose.bind_sources import BindSources
from manor.compose.parser.model import Project
from manor.compose.records import recorded_external_volumes
from manor.deployment.assemble.databases import database_mounts, find_start_first_databases
from manor.deployment.assemble.finish import _slow_starters, _with_base_images, _with_host_access
from manor.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deployment.assemble.image_pins import ImagePins
from manor.deployment.assemble.shipped_notices import counted_mounts
from manor.deployment.assemble.start_times import may_start_slowly, up_timeout
from manor.deployment.assemble.volume_notices import seed_digests
from manor.deployment.release import BuiltRelease
from manor.lithos.formats.container import ContainerConfig
from manor.model.release import ReleaseSpec


def record_seeds(release: BuiltRelease) -> BuiltRelease:
    built = release.built(release.spec.daemons)
    return release.with_daemons(
        {service.name: replace(service.record, seeds=seed_digests(service)) for service in built}
    )


def record_databases(project: Project, release: BuiltRelease, read_files: ReadFiles = read_image_files) -> BuiltRelease:
    spec = release.spec
    daemons = {
        service.name: replace(service.record, volume_mounts=database_mounts(project, spec, service, read_files))
        for service in release.built(spec.daemons)
    }
    return release.with_daemons(daemons)


def limit_databases(
    project: Project, release: BuiltRelease, warn: Callable[[str], None], read_files: ReadFiles = read_image_files
) -> BuiltRelease:
    for name, warning in find_start_first_databases(project, release, read_files).items():
        release = release.with_spec(release.spec.with_update_order(name, None))
        warn(str(warning))
    return release


def record_file_counts(release: BuiltRelease, sources: BindSources) -> BuiltRelease:
    spec = release.spec
    if spec.project is None:
        return release
    return release.with_spec(replace(spec, project=replace(spec.project, mounts=counted_mounts(release, sources))))


def record_host_access(release: BuiltRelease, configs: Mapping[str, ContainerConfig]) -> BuiltRelease:
    spec = release.spec
    if spec.project is None:
        return release
    return release.with_spec(replace(spec, project=_with_host_access(spec.project, configs)))


def extend_up_timeout(release: BuiltRelease) -> BuiltRelease:
    spec = release.spec
    return release.with_spec(spec.with_role(update={**spec.update_options, "up-timeout": up_timeout(release)}))


def limit_patience(release: BuiltRelease) -> BuiltRelease:
    built = release.built(_slow_starters(release.spec))
    daemons = {service.name: replace(service.record, patient=may_start_slowly(service)) for service in built}
    return release.with_daemons(daemons)


def record_base_images(release: BuiltRelease, current: ReleaseSpec) -> BuiltRelease:
    return _with_base_images(release, ReleaseSpec.read(current))


def record_pins(self: ImagePins, release: BuiltRelease) -> list[str]:
    return self.record_digests(release)[1]


def external_volumes_after(project: Project, earlier: ReleaseSpec) -> list[str]:
    return recorded_external_volumes(project, ReleaseSpec.read(earlier).external_volumes)
