"""Find the database servers in a release, and catch settings that ask for two on one directory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import PurePosixPath
from typing import Any, TypeVar

from msgspec.structs import replace

from manor.config.findings import Finding, Severity
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deploy.deployment.release import BuiltRelease, BuiltService, DeployFailed
from manor.host.databases.detection.commands import Command, ReadScript
from manor.host.databases.detection.servers import data_paths, databases_started_by, path_in_image
from manor.host.databases.detection.start_scripts import commands_in_scripts
from manor.host.lithos_files.container import ContainerConfig, DataVolume, Secret, SecretFile
from manor.model.release import ReleaseSpec
from manor.model.volumes.mounts import VolumeMount

T = TypeVar("T")


def database_mounts(
    project: Project, release: ReleaseSpec, service: BuiltService, read_files: ReadFiles = read_image_files
) -> Mapping[str, VolumeMount]:
    """Return a daemon's mounts with its servers' data directories and logins, so that a change of them is noticed."""
    name, daemon, _, config = service
    if name not in project.spec.services or not daemon.volume_mounts:
        return daemon.volume_mounts
    search = partial(_data_paths, _command(project, name, config))
    directories = tuple(sorted(set(_search_image(service, search, read_files))))
    logins = dict(_find_logins(project.spec.services[name].variables, config, release.encrypted or {}))
    return {path: replace(mount, databases=directories, logins=logins) for path, mount in daemon.volume_mounts.items()}


def _find_logins(
    variables: Mapping[str, str], config: ContainerConfig, encrypted: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the login variables with the fingerprints of their values. A secret stands in for a `NAME_FILE`."""
    from manor.host.databases.engines import LOGIN_VARIABLES  # only a project with volumes needs that table

    fingerprints: dict[Secret, str] = {ciphertext: fingerprint for fingerprint, ciphertext in encrypted.items()}
    for name in filter(variables.get, LOGIN_VARIABLES):
        file = config.volumes.get(variables[name]) if name.endswith("_FILE") else None
        if isinstance(file, SecretFile) and file.text in fingerprints:
            yield name.removesuffix("_FILE"), fingerprints[file.text]
        elif config.secret_environ.get(name) in fingerprints:
            yield name, fingerprints[config.secret_environ[name]]


def find_start_first_databases(
    project: Project, release: BuiltRelease, read_files: ReadFiles = read_image_files
) -> dict[str, Finding]:
    """Return a warning for each database with `start-first`, which no node obeys. Raises DeployFailed for replicas."""
    warnings = {}
    for name, declared in release.spec.declared("daemons").items():
        if name not in project.spec.services:
            continue
        has_replicas = _most_instances(declared.get("instances")) > 1
        if not has_replicas and declared.get("update-order") != "start-first":
            continue
        volume = _database_volume(project, release, name, read_files)
        if volume is None:
            continue
        at = project.at("services", name)
        if has_replicas:
            from manor.model.rules.one_writer import scaling_refusal

            raise DeployFailed(f"{at}: {scaling_refusal(name, volume)}")
        warnings[name] = Finding(
            Severity.WARNING,
            f"`{name}` stops before its successor starts, because two database servers would corrupt"
            f" the volume `{volume}`",
            at,
            "remove `order: start-first` from it",
        )
    return warnings


def check_dumps(release: BuiltRelease) -> Iterator[Finding]:
    """Yield a hazard for each volume whose backup command cannot see all that is written to it.

    A schedule of stored backups that would never take one is an error.
    """
    services = release.spec.service_mounts
    for volume, backup in release.spec.declared("backups").items():
        if backup.get("schedule") and any(volume in service.per_node for service in services.values()):
            yield Finding(
                Severity.ERROR,
                f"each node has its own volume `{volume}`, and a `schedule` can back up only a volume on one node",
                release.name,
                "remove the `schedule`, and use `manor backup enable`",
            )
        mounts = [mount for service in services.values() for mount in service.by_path.values()]
        written = {mount.subpath for mount in mounts if mount.volume == volume and not mount.read_only}
        writers = [name for name, service in services.items() if service.may_write(volume)]
        if backup.get("command") and len(written) > 1 and len(writers) > 1:
            yield Finding(
                Severity.HAZARD,
                f"{' and '.join(writers)} write to different parts of the volume `{volume}`,"
                " but its backup command runs in only one",
                release.name,
                "give each a volume of its own",
            )


def _most_instances(instances: Any) -> int:
    """Return how many instances could share one node's volume."""
    if isinstance(instances, dict):
        return int(instances.get("autoscale", {}).get("max", 1))
    return int(instances or 1)


def _database_volume(project: Project, release: BuiltRelease, name: str, read_files: ReadFiles) -> str | None:
    """Return the named volume on which a service's command names a database server, if all its instances mount it."""
    for service in release.built({name: release.spec.daemons[name]}):
        volumes = service.config.volumes
        search = partial(databases_started_by, _command(project, name, service.config), volumes)
        for database in _search_image(service, search, read_files):
            volume = volumes[database.mount_point]
            if isinstance(volume, DataVolume) and not volume.replica_names:
                return volume.name
    return None


def _command(project: Project, name: str, config: ContainerConfig) -> Command:
    environ = {**config.environ, **project.spec.services[name].variables}
    return Command([config.executable, *config.arguments], environ, config.workdir)


def _data_paths(command: Command, read: ReadScript) -> Iterator[str]:
    for inner in commands_in_scripts(command, read):
        yield from map(str, data_paths(inner, read))


def _search_image(service: BuiltService, search: Callable[[ReadScript], Iterable[T]], read_files: ReadFiles) -> list[T]:
    """Repeat a search until it has had every file that it asks for. A node then gets a few requests, not one a file."""
    contents: dict[str, bytes | None] = {}
    unread: set[str] = set()

    def read(path: str) -> bytes | None:
        path = path_in_image(service.config.volumes, PurePosixPath(path))
        if path not in contents and path.isprintable():
            unread.add(path)
        return contents.get(path)

    found = list(search(read))
    while unread:
        files = read_files(service.root, unread)
        contents |= {path: files.get(path) for path in unread}
        unread.clear()
        found = list(search(read))
    return found
