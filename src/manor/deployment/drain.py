"""Judge the drain of a node that has volumes. Their services stay, so the scheduler never calls it drained."""

from __future__ import annotations

from collections.abc import Iterator

from manor.verwalter.projects.services import ClusterServices, role_state


def services_to_move(view: ClusterServices, node: str) -> Iterator[str]:
    """Yield each `PROJECT/SERVICE` that still runs on the node, although no volume keeps it there."""
    for project in view.projects:
        state = role_state(view.schedule, project)
        setups = [pair for slot in (state.slots.values() if state else ()) for pair in slot.daemons.items()]
        pinned = {
            service
            for service, setup in setups
            for volume in (*setup.volumes, *setup.shipped_volumes)
            if (pin := view.volume_pin(project, volume)) is not None and pin.host == node
        }
        scheduled = {
            instance.daemon for instance in view.instances if (instance.role, instance.node) == (project, node)
        }
        for service in sorted({service for service, _ in setups} - pinned):
            if service in scheduled or node in view.reported_instances(project, service):
                yield f"{project}/{service}"
