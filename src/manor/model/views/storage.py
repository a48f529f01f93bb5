"""Replicated storage as the leader sees it: the pool, and each volume beside what its role declares. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from manor.config.display import format_size
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import DeclaredVolume, Schedule
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.replication import HeldVolume, PoolHealth, Stage, StorageReport


class ReplicatedVolume(msgspec.Struct, frozen=True, kw_only=True):
    # The name has the form `SANDBOX/NAME`.
    name: str
    node: str
    image: str = ""
    size: int = 0
    used_percent: int = 0
    # Once the volume is attached, containers may mount it on that node.
    is_attached: bool = False
    # `pending` says what is under way, and `error` why it does not advance. Both are empty when nothing is to do.
    pending: str = ""
    error: str = ""
    # This says what must happen first, such as the end of a backup.
    waits_for: str = ""
    # This says why the volume could not fail over.
    obstacle: str = ""
    # If the volume's node has observed damage, `error` describes it.
    is_damaged: bool = False


class StorageOverview(msgspec.Struct, frozen=True, kw_only=True):
    """The document of `manor storage status --json`."""

    enabled: bool
    servers: list[str]
    # The pool is None until a node has observed it.
    pool: PoolHealth | None
    # This says, by live node, why it could not attach a volume.
    unreachable: dict[str, str]
    volumes: list[ReplicatedVolume]
    unused_images: dict[str, int]


def describe_storage(schedule: Schedule, nodes: Mapping[str, NodeInfo]) -> StorageOverview:
    """Describe the pool and the replicated volumes.

    Raises msgspec.ValidationError for a custom scheduler's own data.
    """
    alive = {name: node.report for name, node in sorted(nodes.items()) if node.state == "alive" and node.report}
    reports = {name: report.storage for name, report in alive.items() if report.storage is not None}
    pools = [report.pool for report in reports.values() if report.pool is not None]
    pool = min(pools, key=lambda pool: (bool(pool.error), pool.is_clean), default=None)
    servers = next((report.servers for report in reports.values() if report.pool is pool), [])
    silent = {name for name in servers if name in nodes and nodes[name].state in ("suspect", "dead")}
    # Silent nodes count as down at once, although Ceph notices them only later.
    if pool is not None and silent:
        pool = msgspec.structs.replace(pool, down=sorted(silent.union(pool.down)), is_clean=False)
    declared = {
        f"{role.sandbox}/{name}": options
        for role in schedule.roles.values()
        for name, options in role.volume_options.items()
    }
    volumes = [
        _describe(
            key, pin, declared.get(key, DeclaredVolume()), reports.get(pin.host), pool, is_alive=pin.host in alive
        )
        for key, pin in schedule.pins.items()
        if pin.replication is not None or (key in declared and declared[key].replicated)
    ]
    used = {volume.image for volume in volumes}
    return StorageOverview(
        enabled=bool(reports),
        servers=servers,
        pool=pool,
        unreachable={name: why for name in alive if reports and (why := _why_unreachable(reports.get(name)))},
        volumes=volumes,
        unused_images={} if pool is None else {name: size for name, size in pool.images.items() if name not in used},
    )


def _why_unreachable(report: StorageReport | None) -> str:
    if report is None:
        return "storage is not enabled there; run `manor storage enable`"
    if not report.is_running:
        return "manor-storage does not run there; run `manor storage enable`, or see `systemctl status manor-storage`"
    return "" if report.pool is None else report.pool.error


def _describe(
    key: str,
    pin: VolumePin,
    wanted: DeclaredVolume,
    report: StorageReport | None,
    pool: PoolHealth | None,
    *,
    is_alive: bool,
) -> ReplicatedVolume:
    current = pin.replication
    node_error = _why_unreachable(report) if is_alive else "the node does not respond"
    if current is None:
        return ReplicatedVolume(name=key, node=pin.host, pending="waiting to be replicated", error=node_error)
    held = HeldVolume() if report is None else report.held.get(current.image, HeldVolume())
    given_up = current.error and f"{current.error}; it is tried again within five minutes"
    error = (held.error if held.generation == pin.generation else "") or given_up or node_error
    is_attached = held.is_usable and held.generation == pin.generation
    pending = ""
    if current.stage != Stage.LIVE or not (is_attached and held.is_done):
        pending = current.activity
    elif pin.abandoned_swap:
        pending = "waiting for the end of a restore or a load"
        error = "its node failed during that; if this lasts, repeat it"
    elif not wanted.replicated:
        pending = "waiting to be copied to its node's disk"
    elif (growth := (wanted.size or 0) - current.size) > 0:
        pending = "waiting to grow"
        if not error and pool is not None and growth > pool.unallocated:
            error = f"the pool has only {format_size(pool.unallocated)} left; choose a smaller `size`"
    return ReplicatedVolume(
        name=key,
        node=pin.host,
        image=current.image,
        size=current.size,
        used_percent=held.used_percent,
        is_attached=is_attached,
        pending=pending,
        error=error if pending else "",
        waits_for=current.waits_for if pending else "",
        obstacle=current.obstacle,
        is_damaged=bool(held.damage) and held.generation == pin.generation and pin.is_movable,
    )
