"""What changes for a Compose project whose running release is stored in the first container format."""

from __future__ import annotations

from typing import Final

from manor.model.release import ReleaseSpec

_CHANGES: Final = (
    "this deployment restarts all services once, because they now run as under Docker: `restart`, `init`, host names "
    "and health check intervals apply, all ports are reachable within a network and none across networks, and the "
    "volumes of images and writable ./directories keep their data"
)


def with_anonymous_volumes(release: ReleaseSpec) -> list[str]:
    """Return the daemons whose image's VOLUMEs have no names: those with several instances, or all in format 1."""
    if release.container_format == 1:
        return list(release.daemons)
    declared = release.declared("daemons")
    return [name for name in release.daemons if declared.get(name, {}).get("instances") not in (None, 0, 1)]


def describe_new_behavior(running: ReleaseSpec) -> str | None:
    """Return a notice of what changes if the running release has the first container format, else None."""
    is_outdated = running.daemons and running.container_format == 1
    return _CHANGES if is_outdated else None
