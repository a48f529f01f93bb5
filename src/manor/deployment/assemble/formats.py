"""Keep a Compose release away from nodes that cannot read it, and announce the first one in a newer format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from manor.deployment.release import DeployFailed
from manor.model.release import ReleaseSpec
from manor.model.reports import CONTAINER_FORMAT
from manor.model.responses import NodeInfo

NAMES_MAX: Final = 5

_CHANGES: Final = (
    "this deployment restarts all services once, because they now run as under Docker: `restart`, `init`, host names "
    "and health check intervals apply, all ports are reachable within a network and none across networks, and the "
    "volumes of images and writable ./directories keep their data"
)


def require_current_nodes(nodes: Mapping[str, NodeInfo], needed: int = CONTAINER_FORMAT) -> None:
    """Raise DeployFailed if a live node would reject the container configs that the compiler writes."""
    outdated = sorted(
        name
        for name, node in nodes.items()
        if node.state != "dead" and node.report is not None and node.report.container_format < needed
    )
    if outdated:
        names = ", ".join(outdated[:NAMES_MAX]) + (" and others" if outdated[NAMES_MAX:] else "")
        raise DeployFailed(
            f"manor on {names} is too old for this deployment; upgrade with `manor setup`, which restarts no service"
        )


def with_anonymous_volumes(release: ReleaseSpec) -> list[str]:
    """Return the daemons whose image's VOLUMEs have no names: those with several instances, or all in format 1."""
    if release.container_format == 1:
        return list(release.daemons)
    declared = release.declared("daemons")
    return [name for name in release.daemons if declared.get(name, {}).get("instances") not in (None, 0, 1)]


def describe_new_behavior(running: ReleaseSpec) -> str | None:
    """Return a notice of what changes if an older manor compiled the running release, else None."""
    is_outdated = running.daemons and running.container_format == 1
    return _CHANGES if is_outdated else None
