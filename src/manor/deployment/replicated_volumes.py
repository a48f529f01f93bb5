"""Check a deployment's replicated volumes beforehand, and wait for them afterwards."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any, TypeVar

from manor.client.conditions.storage import (
    VolumesArrived,
    attachment_failed,
    images_unlisted,
    storage_of,
)
from manor.client.connection import Connection
from manor.client.snapshot import Snapshot
from manor.client.wait import Done, Outcome
from manor.config.errors import ManorError
from manor.deployment.node_features import nodes_without
from manor.deployment.release import DeployFailed
from manor.deployment.services import ClusterView
from manor.features import Feature
from manor.http.client import Client
from manor.model.rules.releases import declared_role
from manor.model.views.storage import ReplicatedVolume, StorageOverview, describe_storage
from manor.volumes.pin import read_pins
from manor.volumes.replication import SIZE_DEFAULT, describe_earlier_image, format_capacity, volume_of

T = TypeVar("T")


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
    storage, schedule = _observe(reads, lambda snapshot: (storage_of(snapshot), snapshot.schedule))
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


def fetch_storage(agent: Client) -> StorageOverview:
    return _observe(Connection(agent), storage_of)


def _observe(connection: Connection, read: Callable[[Snapshot], T]) -> T:
    """Read a snapshot, once the node has a schedule. It has none for a moment after its setup."""
    return connection.wait(lambda snapshot: Done(read(snapshot)), within_s=0, needs_leader=False)


def require_attached(agent: Client, key: str, node: str) -> None:
    """Raise ManorError if a node has lost a replicated volume. What reads it there then waits for ever."""
    storage = fetch_storage(agent)
    has_outage = storage.pool is not None and bool(storage.pool.error)
    for volume in (volume for volume in storage.volumes if volume.name == key):
        if volume.node != node:
            raise ManorError(f"{key} has moved from {node} to {volume.node}; repeat the command")
        if has_outage and volume.error:
            raise ManorError(f"{key} is unavailable on {node}: {volume.error}; see `manor storage status`")


def wait_until_unlisted(agent: Client, is_deleted: Callable[[str], bool]) -> None:
    """Wait until the nodes no longer report the deleted RBD images, because the next deployment reads those reports."""
    Connection(agent).wait(partial(images_unlisted, is_deleted), within_s=math.inf, needs_leader=False)


def wait_for_volumes(
    agent: Client, keys: Collection[str], say: Callable[[str], None], *, target: str | None = None
) -> list[ReplicatedVolume]:
    """Wait until the replicated volumes in `keys` are as declared, or else attached on `target`. Raises ManorError."""
    have_arrived = VolumesArrived(keys, target)
    announced = set[str]()

    def check(snapshot: Snapshot) -> Outcome[list[ReplicatedVolume]]:
        texts = have_arrived.describe_activities(snapshot)
        snapshot.require_leader()
        for text in [text for text in texts if text not in announced]:
            announced.add(text)
            say(text)
        return have_arrived(snapshot)

    return Connection(agent, say).wait(check, within_s=math.inf)


def describe_replication(view: ClusterView, keys: Collection[str], volumes: list[ReplicatedVolume]) -> Iterator[str]:
    """Yield the lines that end a change of the volumes in `keys`, of which `volumes` are replicated."""
    for volume in volumes:
        yield f"{volume.name} is replicated ({format_capacity(volume.size)}), and in use on {volume.node}"
        if volume.obstacle:
            yield f"warning: {volume.name} cannot fail over: {volume.obstacle}"
    for image in describe_storage(view.schedule, view.nodes).unused_images:
        if volume_of(image) in keys:
            yield f"{volume_of(image)} no longer uses its old image; `manor storage remove {image}` deletes that"


def wait_for_attachment_error(agent: Client, key: str) -> ReplicatedVolume:
    """Return a volume that its node fails to attach, although Ceph works. Raises ManorError in any other case."""
    return Connection(agent).wait(partial(attachment_failed, key), within_s=math.inf)
