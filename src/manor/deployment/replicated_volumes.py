"""Check a deployment's replicated volumes beforehand, and wait for them afterwards."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from manor.client.connection import Connection
from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.node_features import nodes_without
from manor.deployment.release import DeployFailed
from manor.deployment.services import ClusterView, schedule_of
from manor.features import Feature
from manor.http.client import Client, Refused
from manor.model.responses import NodeInfo
from manor.model.rules.releases import declared_role
from manor.model.views.listings import ScheduleData
from manor.model.views.storage import ReplicatedVolume, StorageOverview, describe_storage
from manor.volumes.pin import read_pins
from manor.volumes.replication import SIZE_DEFAULT, describe_earlier_image, format_capacity, volume_of

_NODES: Final = "/v1/nodes?brief=1"
_POLL_S: Final = 0.5
_REPORTED_WITHIN_S: Final = 60.0
_ERROR_LASTS_S: Final = 30.0
_TAKEOVER_WITHIN_S: Final = 360.0  # the previous node may take that long to stop the services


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
    nodes = reads.get(_NODES, dict[str, NodeInfo])
    schedule = _fetch_schedule(reads)
    storage = describe_storage(schedule, nodes)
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
    return describe_storage(_fetch_schedule(agent), retrying(lambda: agent.get(_NODES, dict[str, NodeInfo])))


def _fetch_schedule(agent: Client | Connection) -> ScheduleData:
    """Return the schedule, waiting for one if necessary.

    A node has none for a moment after its setup, and during an election.
    """
    deadline = time.monotonic() + _REPORTED_WITHIN_S
    while True:
        try:
            return schedule_of(retrying(lambda: agent.get("/v1/schedule")))
        except Refused as error:
            if error.status != 404 or time.monotonic() > deadline:
                raise
        time.sleep(_POLL_S)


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
    deadline = time.monotonic() + _REPORTED_WITHIN_S
    while time.monotonic() < deadline:
        pool = fetch_storage(agent).pool
        if pool is None or not any(map(is_deleted, pool.images)):
            return
        time.sleep(_POLL_S)


def wait_for_volumes(
    agent: Client, keys: Collection[str], say: Callable[[str], None], *, target: str | None = None
) -> list[ReplicatedVolume]:
    """Wait until the replicated volumes in `keys` are as declared, or else attached on `target`. Raises ManorError.

    A copy takes as long as it takes, so only a lasting error ends the wait.
    """
    announced = set[str]()
    failing_s = 0.0
    while True:
        polled_at = time.monotonic()
        volumes = [volume for volume in fetch_storage(agent).volumes if volume.name in keys]
        waiting = [volume for volume in volumes if not _has_arrived(volume, target)]
        if not waiting:
            return volumes
        texts = [f"{volume.name} is {volume.pending} on {volume.node}" for volume in waiting if volume.pending]
        texts += [f"{volume.name} waits for {volume.waits_for}" for volume in waiting if volume.waits_for]
        for text in [text for text in texts if text not in announced]:
            announced.add(text)
            say(text)
        failing = next((volume for volume in waiting if volume.error or not volume.pending), None)
        time.sleep(_POLL_S)
        if failing is None:
            continue
        failing_s += time.monotonic() - polled_at  # each node that gets a try starts without an error
        if failing_s > (_TAKEOVER_WITHIN_S if failing.node == target else _ERROR_LASTS_S):
            cause = failing.error or f"{target} could not attach it; see `manor storage status`"
            raise ManorError(f"{failing.name} is still {failing.pending or 'in use'} on {failing.node}: {cause}")


def describe_replication(view: ClusterView, keys: Collection[str], volumes: list[ReplicatedVolume]) -> Iterator[str]:
    """Yield the lines that end a change of the volumes in `keys`, of which `volumes` are replicated."""
    for volume in volumes:
        yield f"{volume.name} is replicated ({format_capacity(volume.size)}), and in use on {volume.node}"
        if volume.obstacle:
            yield f"warning: {volume.name} cannot fail over: {volume.obstacle}"
    for image in describe_storage(view.schedule, view.nodes).unused_images:
        if volume_of(image) in keys:
            yield f"{volume_of(image)} no longer uses its old image; `manor storage remove {image}` deletes that"


def _has_arrived(volume: ReplicatedVolume, target: str | None) -> bool:
    return not volume.pending if target is None else volume.is_attached and volume.node == target


def wait_for_attachment_error(agent: Client, key: str) -> ReplicatedVolume:
    """Return a volume that its node fails to attach, although Ceph works. Raises ManorError in any other case."""
    deadline = time.monotonic() + _REPORTED_WITHIN_S
    while True:
        storage = fetch_storage(agent)
        volume = next((volume for volume in storage.volumes if volume.name == key and volume.image), None)
        if volume is None:
            known = ", ".join(volume.name for volume in storage.volumes if volume.image) or "none"
            raise ManorError(f"`{key}` is not a replicated volume; those are: {known}")
        pin = read_pins(_fetch_schedule(agent)).get(key)
        if volume.is_attached or (pin is not None and not pin.is_movable):  # the latter is being converted
            raise ManorError(f"{key} is intact on {volume.node}, so nothing was changed")
        if storage.pool is None or storage.pool.error:
            raise ManorError("Ceph is unavailable, so nothing was changed; see `manor storage status`")
        if volume.error and volume.node not in (*storage.unreachable, *storage.pool.down):
            return volume
        if time.monotonic() > deadline:
            raise ManorError(f"{key} is still {volume.pending} on {volume.node}; see `manor storage status`")
        time.sleep(_POLL_S)  # each node that gets a try starts without an error
