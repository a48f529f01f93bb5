"""Check before the build that the cluster can provide a project's replicated volumes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from manor.config.display import format_size
from manor.deploy.client.conditions.storage import storage_of
from manor.deploy.client.connection import Connection
from manor.deploy.client.wait import Done
from manor.model.rules.releases import declared_role
from manor.model.volumes.replication import SIZE_DEFAULT, describe_earlier_image, volume_of


def find_storage_problem(connection: Connection, role: str, declaration: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the first of a role's declared volumes that the cluster cannot provide, and the reason."""
    declared = declared_role(declaration, (), ()).volumes
    # A node has no schedule for a moment after its setup.
    storage, schedule = connection.wait(
        lambda snapshot: Done((storage_of(snapshot), snapshot.schedule)), within_s=0, needs_leader=False
    )
    pool = storage.pool
    rbd_images = {volume.name: volume.image for volume in storage.volumes}
    needed = 0
    for name in (name for name, options in declared.items() if options.replicated):
        if not storage.enabled:
            return name, "this cluster has no replicated storage; run `manor storage enable` first"
        # A failing pool must not block the deployment of a fix to the other services.
        if pool is None or pool.error:
            return None
        key = f"{role}/{name}"
        earlier = [image for image in storage.unused_images if volume_of(image) == key]
        if earlier and key not in schedule.pins:
            return name, describe_earlier_image(earlier[0])
        current_size = pool.images.get(rbd_images.get(key, ""), 0)
        size = declared[name].size or current_size or SIZE_DEFAULT
        if size < current_size:
            return name, f"a replicated volume cannot shrink; write `size: {current_size >> 20}MiB` or more"
        if size - current_size > pool.unallocated - needed:
            return (
                name,
                f"`{name}` needs {format_size(size - current_size)} more, and the pool has "
                f"{format_size(pool.unallocated - needed)} left; set a smaller `size` in its `x-manor`",
            )
        needed += size - current_size
    return None
