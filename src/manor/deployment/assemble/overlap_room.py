"""Update a service stop-first if the cluster has no room for its old and new instances together.

Such an update would otherwise wait for a place until its deadline, and be rolled back.
"""

from __future__ import annotations

from msgspec.structs import replace

from manor.client.connection import Connection
from manor.deployment.assemble.preflight import find_obstacles
from manor.deployment.release import BuiltRelease
from manor.findings import Finding, Severity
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
    from manor.deployment.state import facts_of, fetch_state
    from manor.model.views.guarantees import Effect, find_guarantees

    facts = facts_of(fetch_state(connection, release.name, role, release.spec))
    # A worker counts too, because it would overlap as soon as it opens a port.
    guarantees = find_guarantees(release.spec, replace(facts, listening=dict.fromkeys(release.spec.daemons, True)))
    return {service for guarantee in guarantees if guarantee.effect is Effect.OVERLAP for service in guarantee.services}
