"""Notices about a Compose project's volumes: those known before the build, and those that only the build reveals."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from manor.config.findings import Finding, Severity
from manor.deploy.compose.compiler import CompiledProject
from manor.deploy.compose.mounts import KEEP_IMAGE_VOLUMES
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.assemble.formats import with_anonymous_volumes
from manor.deploy.deployment.release import BuiltRelease
from manor.host.lithos_files.container import DataVolume
from manor.model.release import ReleaseSpec
from manor.vagga.steps.image_config import image_volume_name

ExpectedVolumes = Mapping[str, Mapping[str, DataVolume]]  # service -> mount point -> volume


def check_expected_volumes(
    project: Project, native: CompiledProject, expected: ExpectedVolumes, existing: Collection[str]
) -> Iterator[Finding]:
    """Yield those notices of `check_built_volumes` that are known before the build."""
    for name in filter(expected.__contains__, native.spec.daemons):
        yield from _mount_notices(project, name, expected[name], existing)


def check_built_volumes(project: Project, release: BuiltRelease, existing: Collection[str]) -> Iterator[Finding]:
    """Yield the notices about the volumes of a built release."""
    yield from _job_hazards(project, release)
    for name, _, _, config in release.built(release.spec.daemons):
        volumes = {path: volume for path, volume in config.volumes.items() if isinstance(volume, DataVolume)}
        yield from _mount_notices(project, name, volumes, existing)
        yield from _before_deploy_hazards(project, release, name, volumes)


def check_spread_replicas(
    project: Project, release: BuiltRelease, current: ReleaseSpec, existing: Collection[str]
) -> Iterator[Finding]:
    """Yield a hazard for each service whose replicas get named volumes on one node, and may have data on others."""
    anonymous = {
        name: release.spec.daemons[name] for name in with_anonymous_volumes(current) if name in release.spec.daemons
    }
    for name, _, _, config in release.built(anonymous):
        for path, volume in config.volumes.items():
            if isinstance(volume, DataVolume) and volume.replica_names and volume.name not in existing:
                yield Finding(
                    Severity.HAZARD,
                    f"{name}: its replicas gather on one node, and keep only what that node has in {path}",
                    project.at("services", name),
                    f"`manor cp` saves the rest; if it is no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`",
                )


def _job_hazards(project: Project, release: BuiltRelease) -> Iterator[Finding]:
    """Yield a hazard for each anonymous volume of a scheduled job."""
    declared = release.spec.declared("commands")
    jobs = {name: record for name, record in release.spec.commands.items() if "schedule" in declared.get(name, ())}
    for name, _, _, config in release.built(jobs):
        for path, volume in config.volumes.items():
            if isinstance(volume, DataVolume) and volume.name is None:
                yield _anonymous_volume(project, name, path, "after each run")


def _anonymous_volume(project: Project, name: str, path: str, when: str) -> Finding:
    return Finding(
        Severity.HAZARD,
        f"{name}: volume `{path}` is anonymous: its data is lost {when}",
        project.at("services", name),
        f"to keep it, add `{image_volume_name(name, path)}:{path}` to `volumes`, and declare that volume;"
        f" if it holds no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`",
    )


def _before_deploy_hazards(
    project: Project, release: BuiltRelease, name: str, volumes: Mapping[str, DataVolume]
) -> Iterator[Finding]:
    """Yield a hazard for each volume that a service only now takes over, and that its command therefore lacks."""
    command = release.spec.commands.get(f"{name}-before-deploy")
    for path, volume in volumes.items():
        if command is not None and volume.adopts and volume.name not in command.named_volumes:
            yield Finding(
                Severity.HAZARD,
                f"{name}: in this deployment, `before-deploy` does not see the data in {path}",
                project.at("services", name),
                "deploy once without `before-deploy`, and then with it",
            )


def _mount_notices(
    project: Project, name: str, volumes: Mapping[str, DataVolume], existing: Collection[str]
) -> Iterator[Finding]:
    at = project.at("services", name)
    for path, volume in volumes.items():
        if volume.name is None:
            yield _anonymous_volume(project, name, path, "when an instance is replaced or moved")
        elif volume.adopts and volume.name not in existing:
            is_global = project.spec.services[name].deploy.mode == "global"
            names = ", ".join(f"`{one}`" for one in volume.names)
            what = f"a volume for each replica ({names})" if volume.replica_names else f"the volume {names}"
            where = "of which each node has its own" if is_global else "which ties the service to one node"
            yield Finding(
                Severity.NOTICE,
                f"{name}: {path} is kept in {what}, {where};"
                f" if it holds no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`",
                at,
            )
