"""The one-off container through which files are copied to or from a service that does not run."""

from __future__ import annotations

import posixpath

import msgspec

from manor.host.lithos_files.container import (
    ContainerConfig,
    DataVolume,
    ImagePath,
    Persistent,
    RootDir,
    Statedir,
    Tmpfs,
    Volume,
    reserved_mount_point,
)
from manor.host.lithos_files.field_types import is_below, normal
from manor.lithos.errors import Fatal


def require_stored(config: ContainerConfig, path: str) -> None:
    """Raise Fatal if the service would have other files at this path than a one-off container."""
    path = normal(posixpath.normpath(path))
    if reserved_mount_point(path) or _is_private(_volume_at(config, path)):
        raise Fatal(f"{path} belongs to one container, and the service has none now; start it first")


def with_only_stored_writes(config: ContainerConfig, config_file: str) -> ContainerConfig:
    """Make all that does not outlive the container read-only. This holds wherever a symbolic link leads."""
    volumes: dict[str, Volume] = {}
    for path, volume in config.volumes.items():
        if not _is_private(volume):
            volumes[path] = volume
        elif isinstance(_volume_at(config, posixpath.dirname(normal(path))), DataVolume | Persistent):
            volumes[path] = ImagePath(path=posixpath.dirname(config_file))  # any read-only directory will cover it
    return msgspec.structs.replace(config, volumes=volumes, writable_root=False, writable_root_on_disk=False)


def _volume_at(config: ContainerConfig, path: str) -> Volume | None:
    above = [mount_point for mount_point in config.volumes if is_below(path, normal(mount_point))]
    return config.volumes[max(above, key=len)] if above else None


def _is_private(volume: Volume | None) -> bool:
    is_anonymous = isinstance(volume, DataVolume) and volume.name is None
    return is_anonymous or isinstance(volume, Tmpfs | Statedir | RootDir)
