"""What changes for a Compose project whose running release is stored in the first container format."""

from __future__ import annotations

from typing import Final

from manor.model.release import ReleaseSpec
from manor.vagga.steps.image_config import is_image_volume

_CHANGES: Final = (
    "this deployment restarts all services once, because they now run as under Docker: `restart`, `init`, host names "
    "and health check intervals apply, all ports are reachable within a network and none across networks, and the "
    "volumes of images and writable ./directories keep their data"
)


def with_anonymous_volumes(release: ReleaseSpec) -> list[str]:
    """Return the daemons whose image's VOLUMEs have no names. In format 1 none has."""
    if release.container_format == 1:
        return list(release.daemons)
    declared = release.declared("daemons")
    of_paths = {record.volume for record in release.mounts}

    def has_names(name: str) -> bool:
        volumes = set(release.daemons[name].named_volumes) - of_paths
        is_single = declared.get(name, {}).get("instances") in (None, 0, 1)
        return is_single or any(is_image_volume(volume, name) for volume in volumes)

    return [name for name in release.daemons if not has_names(name)]


def describe_new_behavior(running: ReleaseSpec) -> str | None:
    """Return a notice of what changes if the running release has the first container format, else None."""
    is_outdated = running.daemons and running.container_format == 1
    return _CHANGES if is_outdated else None
