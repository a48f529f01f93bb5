"""Update a service stop-first if the cluster has no room for its old and new instances together.

Such an update would otherwise wait for a place until its deadline, and be rolled back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from manor.client.connection import Connection
from manor.deployment.preflight import find_obstacles
from manor.deployment.release import Release


def stop_first_without_room(reads: Connection, release: Release, role: Mapping[str, Any]) -> list[str]:
    """Change the update order of such services in a Compose project's release, and return a warning for each.

    `role` is the project in `/v1/roles`.
    """
    declaration = release.metadata.get("role") or {}
    pinned = role.get("volumes") or {}
    volume_hosts = {
        service: {pinned[volume] for volume in process.get("named_volumes", ()) if volume in pinned}
        for service, process in (release.metadata.get("daemons") or {}).items()
    }
    obstacles = dict(find_obstacles(reads, release.name, declaration, volume_hosts, spare=1))
    if not obstacles:
        return []
    warnings = []
    for service in sorted(obstacles.keys() & _overlapping_services(reads, release, role)):
        declaration["daemons"][service]["update-order"] = "stop-first"
        limit = "`max_replicas_per_node`" if obstacles[service].option == "placement" else "its reservations"
        warnings.append(
            f"warning: {release.name}/{service} is updated stop-first, because no node has room for an extra instance; "
            f"to let old and new ones overlap, add a node or change {limit}"
        )
    return warnings


def _overlapping_services(reads: Connection, release: Release, role: Mapping[str, Any]) -> set[str]:
    from manor.deployment.guarantees import facts_of
    from manor.deployment.project_state import fetch_state
    from manor.model.views.guarantees import Effect, find_guarantees

    facts = facts_of(fetch_state(reads, release.name, role, release.metadata))
    guarantees = find_guarantees(release.metadata, facts)
    return {service for guarantee in guarantees if guarantee.effect is Effect.OVERLAP for service in guarantee.services}
