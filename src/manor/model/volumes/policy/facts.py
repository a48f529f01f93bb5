"""What the rules for volumes know of nodes and roles. Volumes are named `SANDBOX/NAME`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from msgspec import Struct, UnsetType

from manor.model.volumes.pin import ContinuousBackup, OffSiteBackup, VolumePin
from manor.model.volumes.replication import PoolHealth, StorageReport


class _SandboxFacts(Protocol):
    @property
    def volumes(self) -> Collection[str] | None: ...
    @property
    def fences(self) -> Mapping[str, int]: ...


class _InstanceFacts(Protocol):
    @property
    def unsaved(self) -> Collection[str] | UnsetType: ...


class NodeFacts(Protocol):
    """The part of the scheduler's `Node` that the rules read."""

    @property
    def host(self) -> str: ...
    @property
    def state(self) -> str: ...
    @property
    def mode(self) -> str: ...
    @property
    def leaves_at_once(self) -> bool: ...
    @property
    def reported(self) -> bool: ...
    @property
    def reported_ts(self) -> int: ...
    @property
    def schedule(self) -> str | None: ...
    @property
    def sandboxes(self) -> Mapping[str, _SandboxFacts]: ...
    @property
    def instances(self) -> Mapping[str, _InstanceFacts] | None: ...
    @property
    def abandoned_locks(self) -> Collection[str]: ...
    @property
    def off_site_backups(self) -> Mapping[str, OffSiteBackup]: ...
    @property
    def repository_since(self) -> int: ...
    @property
    def voided_backups(self) -> Mapping[str, int]: ...
    @property
    def continuous_backups(self) -> Mapping[str, ContinuousBackup]: ...
    @property
    def is_repository_local(self) -> bool: ...
    @property
    def storage(self) -> StorageReport | None: ...
    @property
    def can_attach(self) -> bool: ...
    @property
    def supervisor_stopped(self) -> bool: ...
    def has_image(self, sandbox: str | None, image: str) -> bool: ...


class Service(Struct, frozen=True, kw_only=True):
    """One release of a daemon or command."""

    name: str  # ROLE/NAME
    sandbox: str | None
    image: str
    cpu: float
    memory: int
    volumes: frozenset[str]  # without shipped directories
    binding: frozenset[str]  # the volumes that decide where it runs
    why_not_on: Callable[[str], str | None]  # what keeps it off a node, apart from its image and resources


class WantedReplication(Struct, frozen=True, kw_only=True):
    replicated: bool
    size: int | None


class RoleFacts(Struct, frozen=True, kw_only=True):
    sandbox: str | None
    services: Sequence[Service]
    groups: Sequence[Sequence[str]]  # the volumes of each must share a node
    declared: Mapping[str, WantedReplication]
    is_updating: bool
    starting: Collection[str]  # volumes that are being initialized by a service that a deployment waits for
    not_stopped: Collection[str]  # locked volumes with a service that may still run


class Capacity(Protocol):
    """The nodes' free CPU and memory."""

    def fits(self, host: str, services: Sequence[Service]) -> bool: ...
    def take(self, host: str, services: Sequence[Service]) -> None: ...
    def tie_value(self, key: str, host: str) -> int: ...


@dataclass(frozen=True, kw_only=True)
class ReplicationFacts:
    """One round for replicated volumes. Its subclasses change `pins`."""

    pins: dict[str, VolumePin]
    roles: Sequence[RoleFacts]
    nodes: Mapping[str, NodeFacts]
    in_operation: Collection[str]  # the volumes that are being moved, restored or loaded
    in_use: Collection[str]  # by a job or a one-off container
    now: int
    wake: Callable[[int], None]
    say: Callable[[str], None]

    @cached_property
    def working_pools(self) -> dict[str, PoolHealth]:
        return working_pools(self.nodes)


def working_pools(nodes: Mapping[str, NodeFacts]) -> dict[str, PoolHealth]:
    """Return the observations of the live nodes that can use the pool."""
    pools = {host: node.storage.pool for host, node in nodes.items() if node.state == "alive" and node.storage}
    return {host: pool for host, pool in pools.items() if pool is not None and not pool.error}
