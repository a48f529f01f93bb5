"""Conditions on replicated storage and its volumes."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import msgspec

from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.model.limits import RESTART_WITHIN_S
from manor.model.views.storage import ReplicatedVolume, StorageOverview, describe_storage

_ERROR_LASTS_S: Final = 30.0
_TAKEOVER_WITHIN_S: Final = 360.0  # the previous node may take that long to stop the services
_SEE_STATUS: Final = "see `manor storage status`"


def storage_of(snapshot: ClusterSnapshot) -> StorageOverview:
    return describe_storage(snapshot.schedule, snapshot.brief_nodes)


def storage_reported(nodes: Collection[str], snapshot: ClusterSnapshot) -> Outcome[int]:
    """Wait until Ceph runs, and these nodes can attach volumes. Return the pool's capacity."""
    storage = storage_of(snapshot)
    pool = storage.pool
    behind = {*(nodes if pool is None else pool.down), *(storage.unreachable.keys() & set(nodes))}
    if pool is None or behind:
        return Waiting("storage to be ready", behind, remedy=_SEE_STATUS)
    return Done(pool.capacity)


def images_unlisted(is_deleted: Callable[[str], bool], snapshot: ClusterSnapshot) -> Outcome[None]:
    """Give the nodes the time to stop reporting the deleted RBD images."""
    storage = storage_of(snapshot)
    listed = [] if storage.pool is None else list(filter(is_deleted, storage.pool.images))
    if listed and snapshot.waited_s < RESTART_WITHIN_S:
        return Waiting(f"the removal of {', '.join(listed)}", storage.servers)
    return Done(None)


def attachment_failed(key: str, snapshot: ClusterSnapshot) -> Outcome[ReplicatedVolume]:
    """Return a volume that its node fails to attach, although Ceph works. Fail in any other case."""
    storage = storage_of(snapshot)
    volume = next((volume for volume in storage.volumes if volume.name == key and volume.image), None)
    if volume is None:
        known = ", ".join(volume.name for volume in storage.volumes if volume.image) or "none"
        return Failed(f"`{key}` is not a replicated volume; those are: {known}")
    pin = snapshot.schedule.pins.get(key)
    if volume.is_attached or (pin is not None and not pin.is_movable):  # the latter is being converted
        return Failed(f"{key} is intact on {volume.node}, so nothing was changed")
    if storage.pool is None or storage.pool.error:
        return Failed(f"Ceph is unavailable, so nothing was changed; {_SEE_STATUS}")
    # A damaged volume passes from node to node, and each may first fail to get its lock from the one before.
    is_final = volume.is_damaged or snapshot.waited_s > RESTART_WITHIN_S
    if volume.error and is_final and volume.node not in (*storage.unreachable, *storage.pool.down):
        return Done(volume)
    if snapshot.waited_s > RESTART_WITHIN_S:
        return Failed(f"{key} is still {volume.pending} on {volume.node}; {_SEE_STATUS}")
    return Waiting(f"an attempt to attach {key}", [volume.node])  # each node that gets a try starts without an error


class VolumesArrived(msgspec.Struct):
    """Waits until the replicated volumes in `keys` are as declared, or else attached on `target`.

    A copy takes as long as it takes, so only a lasting error ends the wait. Its time adds up, because each node that
    gets a try starts without an error.
    """

    keys: Collection[str]
    target: str | None = None
    _failing_s: float = 0.0
    _failed_at: float | None = None  # the time of the last snapshot, if it had an error

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[ReplicatedVolume]]:
        volumes = [volume for volume in storage_of(snapshot).volumes if volume.name in self.keys]
        waiting = [volume for volume in volumes if not self._has_arrived(volume)]
        if not waiting:
            return Done(volumes)
        failing = next((volume for volume in waiting if volume.error or not volume.pending), None)
        if self._failed_at is not None:
            self._failing_s += snapshot.now - self._failed_at
        self._failed_at = None if failing is None else snapshot.now
        if failing is not None and self._failing_s > self._patience_s(failing):
            pin = snapshot.schedule.pins.get(failing.name)
            error = failing.error or (pin and pin.replication and pin.replication.error)
            cause = error or f"{self.target} could not attach it; {_SEE_STATUS}"
            return Failed(f"{failing.name} is still {failing.pending or 'in use'} on {failing.node}: {cause}")
        names = ", ".join(volume.name for volume in waiting)
        nodes = [self.target or volume.node for volume in waiting]
        return Waiting(names, nodes, is_shown=all(volume.pending for volume in waiting))

    def describe_activities(self, snapshot: ClusterSnapshot) -> list[str]:
        """Return what happens to the volumes that are awaited."""
        volumes = storage_of(snapshot).volumes
        waiting = [volume for volume in volumes if volume.name in self.keys and not self._has_arrived(volume)]
        texts = [f"{volume.name} is {volume.pending} on {volume.node}" for volume in waiting if volume.pending]
        return texts + [f"{volume.name} waits for {volume.waits_for}" for volume in waiting if volume.waits_for]

    def _has_arrived(self, volume: ReplicatedVolume) -> bool:
        if self.target is None:
            return not volume.pending
        return volume.is_attached and volume.node == self.target

    def _patience_s(self, failing: ReplicatedVolume) -> float:
        return _TAKEOVER_WITHIN_S if failing.node == self.target else _ERROR_LASTS_S
