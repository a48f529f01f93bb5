"""Check before the build that the cluster can provide a project's replicated volumes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from manor.client.conditions.storage import storage_of
from manor.client.connection import Connection
from manor.client.wait import Done
from manor.deployment.node_features import nodes_without
from manor.deployment.release import DeployFailed
from manor.features import Feature
from manor.model.rules.releases import declared_role
from manor.volumes.pin import read_pins
from manor.volumes.replication import SIZE_DEFAULT, describe_earlier_image, format_capacity, volume_of


def check_replication(reads: Connection, role: str, declaration: Mapping[str, Any], at: Callable[[str], str]) -> None:
    """Check that the cluster can provide a role's replicated volumes.

    `at` gives the place where a volume is declared. Raises DeployFailed.
    """
    if not declaration.get("volumes"):
        return
    declared = declared_role(declaration, (), ()).volumes
    if outdated := nodes_without(reads, Feature.STORAGE):
        problem = f"manor on {', '.join(outdated[:5])} is too old for `replicated`"
        raise DeployFailed(f"{at(min(declared))}: {problem}; run `manor setup`")
    storage, schedule = reads.wait(  # a node has no schedule for a moment after its setup
        lambda snapshot: Done((storage_of(snapshot), snapshot.schedule)), within_s=0, needs_leader=False
    )
    pool = storage.pool
    rbd_images = {volume.name: volume.image for volume in storage.volumes}
    needed = 0
    for name in (name for name, options in declared.items() if options.replicated):
        if not storage.enabled:
            raise DeployFailed(f"{at(name)}: this cluster has no replicated storage; run `manor storage enable` first")
        if pool is None or pool.error:  # that must not keep a fix from the other services
            return
        key = f"{role}/{name}"
        earlier = [image for image in storage.unused_images if volume_of(image) == key]
        if earlier and key not in read_pins(schedule):
            raise DeployFailed(f"{at(name)}: {describe_earlier_image(earlier[0])}")
        current_size = pool.images.get(rbd_images.get(key, ""), 0)
        size = declared[name].size or current_size or SIZE_DEFAULT
        if size < current_size:
            raise DeployFailed(
                f"{at(name)}: a replicated volume cannot shrink; write `size: {current_size >> 20}MiB` or more"
            )
        if size - current_size > pool.unallocated - needed:
            raise DeployFailed(
                f"{at(name)}: `{name}` needs {format_capacity(size - current_size)} more, and the pool has "
                f"{format_capacity(pool.unallocated - needed)} left; set a smaller `size` in its `x-manor`"
            )
        needed += size - current_size
