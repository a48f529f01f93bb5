"""Judge the drain of a node that has volumes. Their services stay, so the scheduler never calls it drained."""

from __future__ import annotations

from collections.abc import Iterator

from manor.deployment.one_off import declared_daemons
from manor.deployment.services import ClusterView, role_state
from manor.verwalter.scheduler.roles.declaration import PerNode


def services_to_move(view: ClusterView, node: str) -> Iterator[str]:
    """Yield each `PROJECT/SERVICE` that still runs on the node, and has no volume there. Global ones stay too."""
    for project in view.projects:
        state = role_state(view.schedule, project)
        setups = [pair for slot in (state.slots.values() if state else ()) for pair in slot.daemons.items()]
        pinned = {
            service
            for service, setup in setups
            for volume in (*setup.volumes, *setup.shipped_volumes)
            if (pin := view.volume_pin(project, volume)) is not None and pin.host == node
        }
        daemons = declared_daemons(view, project)
        pinned |= {service for service, daemon in daemons.items() if isinstance(daemon.instances, PerNode)}
        scheduled = {
            instance.daemon for instance in view.instances if (instance.role, instance.node) == (project, node)
        }
        for service in sorted({service for service, _ in setups} - pinned):
            if service in scheduled or node in view.reported_instances(project, service):
                yield f"{project}/{service}"
