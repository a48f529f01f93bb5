"""Find the volumes that Docker would share with another project, but that a deployment would create empty."""

from __future__ import annotations

from collections.abc import Collection

from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule_or_empty
from manor.deploy.compose.mounts import volume_name
from manor.deploy.compose.parser.model import Project
from manor.model.volumes.node_copies import shared_name


def find_shared_volumes(connection: Connection, project: Project, existing: Collection[str]) -> dict[str, str]:
    """Return the other project's volume as PROJECT/NAME, by the key of each such volume.

    `existing` has volumes that the project is known to have. The schedule has been read ahead.
    """
    services = project.spec.services.values()
    mounted = {mount.source for service in services for mount in service.volumes if mount.type == "volume"}
    new = {
        key: volume.name
        for key, volume in project.spec.volumes.items()
        if key in mounted and not volume.external and volume_name(project, key) not in existing
    }
    if not new:
        return {}
    pinned = set(map(shared_name, fetch_schedule_or_empty(connection).all_pins))
    by_docker_name: dict[str, str] = {}
    for volume in sorted(pinned):
        owner, _, name = volume.partition("/")
        if owner != project.name:
            # A pin does not tell whether its name was explicit. Docker prefixes the others with their project.
            by_docker_name |= {name: volume, f"{owner}_{name}": volume}
    return {
        key: by_docker_name[name]
        for key, name in new.items()
        if name in by_docker_name and f"{project.name}/{volume_name(project, key)}" not in pinned
    }
