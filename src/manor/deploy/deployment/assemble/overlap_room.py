"""Update a service stop-first if the cluster has no room for its old and new instances together.

Such an update would otherwise wait for a place until its deadline, and be rolled back.
"""

from __future__ import annotations

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.assemble.preflight import find_obstacles
from manor.deploy.deployment.release import BuiltRelease
from manor.model.responses import RoleInfo


def find_crowded_updates(connection: Connection, release: BuiltRelease, role: RoleInfo) -> dict[str, Finding]:
    """Return such services of a Compose project's release, each with a warning."""
    volume_hosts = {
        service: {role.volumes[volume] for volume in daemon.named_volumes if volume in role.volumes}
        for service, daemon in release.spec.daemons.items()
    }
    obstacles = dict(find_obstacles(connection, release.name, release.spec.role or {}, volume_hosts, spare=1))
    if not obstacles:
        return {}
    warnings = {}
    for service in sorted(obstacles.keys() & _overlapping_services(connection, release, role)):
        limit = "`max_replicas_per_node`" if obstacles[service].option == "placement" else "its reservations"
        warnings[service] = Finding(
            Severity.WARNING,
            f"{release.name}/{service} is updated stop-first, because no node has room for an extra instance",
            remedy=f"to let old and new ones overlap, add a node or change {limit}",
        )
    return warnings


def _overlapping_services(connection: Connection, release: BuiltRelease, role: RoleInfo) -> set[str]:
    from manor.deploy.deployment.state import facts_of, fetch_state
    from manor.model.views.guarantees import Effect, find_guarantees, find_workers

    facts = facts_of(fetch_state(connection, release.name, role, release.spec))
    overlaps = (guarantee for guarantee in find_guarantees(release.spec, facts) if guarantee.effect is Effect.OVERLAP)
    # A worker counts too, so that the release does not depend on what the nodes have seen of its ports.
    return {*find_workers(release.spec, facts), *(service for overlap in overlaps for service in overlap.services)}
