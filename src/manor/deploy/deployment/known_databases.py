"""Apply what the nodes know of the running release's database servers to another release, whose names may differ."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePosixPath

from manor.model.release import ReleaseSpec
from manor.model.volumes.mounts import ServiceMounts


def follow_data(databases: Mapping[str, str], running: ReleaseSpec, wanted: ReleaseSpec) -> dict[str, str]:
    """Return the database services of both releases with their volumes. One that takes over a server's data is one.

    Args:
        databases: service -> its volume, or the mount point of a host path, as the nodes have reported it.
    """
    before = _written_sources(running)
    after = _written_sources(wanted)
    found = dict(databases)
    inherited = {}
    for service, volume in databases.items():
        mounted = before.get(service, {})
        data = {path: source for path, source in mounted.items() if volume in (path, source.parts[0])}
        if _overlapping(after.get(service, {}), data):
            continue
        newcomers = (name for name in after if not _overlapping(before.get(name, {}), data))
        heirs = {name: paths for name in newcomers if (paths := _overlapping(after[name], data))}
        # A sidecar may be renamed with it, but mounts the data elsewhere.
        in_place = {name: paths for name, paths in heirs.items() if not data.keys().isdisjoint(paths)}
        for name, paths in (in_place or heirs).items():
            inherited[name] = paths[0] if volume.startswith("/") else volume
        if heirs and service in after:
            del found[service]
    return found | inherited


def _written_sources(release: ReleaseSpec) -> dict[str, dict[str, PurePosixPath]]:
    """Return daemon -> mount point -> `VOLUME/DIRECTORY`, for the mounts that it can write to."""
    mounts = release.service_mounts
    return {daemon: _sources_of(mounts[daemon]) for daemon in release.daemons if daemon in mounts}


def _sources_of(mounts: ServiceMounts) -> dict[str, PurePosixPath]:
    # A release stored by 1.0.0 or earlier may have only the names.
    if not mounts.by_path:
        return {volume: PurePosixPath(volume) for volume in mounts.volumes}
    return {path: mount.source for path, mount in mounts.by_path.items() if not mount.read_only}


def _overlapping(sources: Mapping[str, PurePosixPath], data: Mapping[str, PurePosixPath]) -> list[str]:
    """Return the mount points of those sources that contain a directory of `data`, or are inside one."""
    return [
        path
        for path, source in sorted(sources.items())
        if any(source.is_relative_to(other) or other.is_relative_to(source) for other in data.values())
    ]
