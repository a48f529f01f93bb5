"""Wait until replicated volumes are as declared, attached or gone."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TypeVar

from manor.config.display import format_size
from manor.config.errors import ManorError
from manor.config.findings import warning_line
from manor.deploy.client.conditions.storage import VolumesArrived, attachment_failed, images_unlisted, storage_of
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.wait import Done, Outcome
from manor.http.client import Client
from manor.model.views.storage import ReplicatedVolume, StorageOverview, describe_storage
from manor.model.volumes.replication import volume_of

T = TypeVar("T")


def fetch_storage(agent: Client) -> StorageOverview:
    return _observe(Connection(agent), storage_of)


def _observe(connection: Connection, read: Callable[[ClusterSnapshot], T]) -> T:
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

    def check(snapshot: ClusterSnapshot) -> Outcome[list[ReplicatedVolume]]:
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
        yield f"{volume.name} is replicated ({format_size(volume.size)}), and in use on {volume.node}"
        if volume.obstacle:
            yield warning_line(f"{volume.name} cannot fail over: {volume.obstacle}")
    for image in describe_storage(view.schedule, view.nodes).unused_images:
        if volume_of(image) in keys:
            yield f"{volume_of(image)} no longer uses its old image; `manor storage remove {image}` deletes that"


def wait_for_attachment_error(agent: Client, key: str) -> ReplicatedVolume:
    """Return a volume that its node fails to attach, although Ceph works. Raises ManorError in any other case."""
    return Connection(agent).wait(partial(attachment_failed, key), within_s=math.inf)
