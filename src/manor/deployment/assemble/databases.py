"""Find the database servers in a release, and catch settings that ask for two on one directory."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, Final

from msgspec.structs import replace

from manor.compose.parser.model import Project
from manor.delivery.source import shared_layers
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.lithos.databases.commands import Command
from manor.lithos.databases.servers import data_paths, databases_started_by, path_in_image
from manor.lithos.databases.start_scripts import commands_in_scripts
from manor.lithos.formats.container import ContainerConfig, DataVolume
from manor.volumes.mounts import read_mounts

_FILE_BYTES_MAX: Final = 256 * 1024  # Redis's sample config has over 100 KiB


def record_databases(project: Project, release: BuiltRelease) -> BuiltRelease:
    """Add each server's data directory to its mounts, so that a change of it is a hazard."""
    changed = {}
    for name, daemon, root, config in release.built(release.spec.daemons):
        if name not in project.spec.services or not daemon.volume_mounts:
            continue
        read = partial(_read_file, root, config)
        commands = commands_in_scripts(_command(project, name, config), read)
        directories = tuple(sorted({str(path) for command in commands for path in data_paths(command, read)}))
        mounts = {path: replace(mount, databases=directories) for path, mount in daemon.volume_mounts.items()}
        changed[name] = replace(daemon, volume_mounts=mounts)
    return release.with_daemons(changed)


def limit_databases(project: Project, release: BuiltRelease, warn: Callable[[str], None]) -> BuiltRelease:
    """Take `start-first` from databases, which no node would obey. Raises DeployFailed for replicas."""
    for name, declared in release.spec.declared("daemons").items():
        if name not in project.spec.services:
            continue
        has_replicas = _most_instances(declared.get("instances")) > 1
        if not has_replicas and declared.get("update-order") != "start-first":
            continue
        volume = _database_volume(project, release, name)
        if volume is None:
            continue
        at = project.at("services", name)
        if has_replicas:
            from manor.model.rules.one_writer import scaling_refusal

            raise DeployFailed(f"{at}: {scaling_refusal(name, volume)}")
        release = release.with_spec(release.spec.with_update_order(name, None))
        warn(
            f"{at}: warning: `{name}` stops before its successor starts, because two database servers would corrupt"
            f" the volume `{volume}`; remove `order: start-first` from it"
        )
    return release


def review_dumps(release: BuiltRelease) -> Iterator[str]:
    """Yield a warning for each volume whose backup command cannot see all that is written to it."""
    services = read_mounts(release.metadata)
    for volume, backup in release.spec.declared("backups").items():
        mounts = [mount for service in services.values() for mount in service.by_path.values()]
        written = {mount.subpath for mount in mounts if mount.volume == volume and not mount.read_only}
        writers = [name for name, service in services.items() if service.may_write(volume)]
        if backup.get("command") and len(written) > 1 and len(writers) > 1:
            yield (
                f"{release.name}: warning: {' and '.join(writers)} write to different parts of the volume `{volume}`,"
                " but its backup command runs in only one; give each a volume of its own"
            )


def _most_instances(instances: Any) -> int:
    """Return how many instances could share one node's volume."""
    if isinstance(instances, dict):
        return int(instances.get("autoscale", {}).get("max", 1))
    return int(instances or 1)


def _database_volume(project: Project, release: BuiltRelease, name: str) -> str | None:
    """Return the named volume on which a service's command names a database server."""
    for _, _, root, config in release.built({name: release.spec.daemons[name]}):
        command = _command(project, name, config)
        for database in databases_started_by(command, config.volumes, partial(_read_file, root, config)):
            volume = config.volumes[database.mount_point]
            if isinstance(volume, DataVolume):
                return volume.name
    return None


def _command(project: Project, name: str, config: ContainerConfig) -> Command:
    environ = {**config.environ, **project.spec.services[name].variables}
    return Command([config.executable, *config.arguments], environ, config.workdir)


def _read_file(root: Path, config: ContainerConfig, path: str) -> bytes | None:
    """Return the start of a file of an image that was built on this computer."""
    path = path_in_image(config.volumes, PurePosixPath(path))
    for layer in (root, *reversed(shared_layers(root).values())):
        with contextlib.suppress(OSError, ValueError, RuntimeError):
            file = (layer / path.lstrip("/")).resolve()
            if file.is_relative_to(layer.resolve()) and file.is_file():
                with file.open("rb") as opened:
                    return opened.read(_FILE_BYTES_MAX)
    return None
