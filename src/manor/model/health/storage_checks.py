"""Problems of replicated storage: a missing copy, too little space, and whatever would prevent a failover."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_nodes
from manor.model.responses import Kind, Problem
from manor.model.views.storage import ReplicatedVolume, StorageOverview, describe_storage
from manor.model.volumes.replication import PoolHealth

_STATUS: Final = ("manor", "storage", "status")
_FULL_WARNING_PERCENT: Final = 85
_FULL_CRITICAL_PERCENT: Final = 95


def check_storage(snapshot: HealthSnapshot) -> Iterator[Problem]:
    try:
        storage = describe_storage(snapshot.scheduled, snapshot.nodes)
    except msgspec.ValidationError:  # a custom scheduler's state
        return
    if storage.pool is not None:
        yield from _check_pool(snapshot, storage, storage.pool)
    if (errors := storage.unreachable) and not (storage.pool and storage.pool.error):
        yield snapshot.problem(
            Kind.NO_FAILOVER,
            "warning",
            f"{name_nodes(errors)} cannot take over a replicated volume: {errors[min(errors)]}",
            errors=errors,
            remedy=f"Fix what the error names. On {min(errors)}, `journalctl -u manor-storage` has the details.",
            command=_STATUS,
        )
    for volume in storage.volumes:
        yield from _check_volume(snapshot, volume)


def _check_pool(snapshot: HealthSnapshot, storage: StorageOverview, pool: PoolHealth) -> Iterator[Problem]:
    logs = "`journalctl -u 'manor-ceph-*'` there" if storage.servers else "`ceph health detail` on the Ceph cluster"
    if pool.error:
        yield snapshot.problem(
            Kind.STORAGE_UNAVAILABLE,
            "critical",
            f"replicated storage is unavailable: {pool.error}",
            nodes=pool.down,
            remedy=f"Two of the three copies must be reachable. Start the storage nodes, and see {logs}.",
            command=_STATUS,
        )
    elif pool.down:
        yield snapshot.problem(
            Kind.STORAGE_DEGRADED,
            "critical",
            f"Ceph is down on {name_nodes(pool.down)}, so one more failure would stop all replicated volumes",
            nodes=pool.down,
            remedy=f"Start the node, and see {logs}. `manor storage enable` replaces a lost node or disk.",
            command=_STATUS,
        )
    elif not pool.is_clean:
        yield snapshot.problem(
            Kind.STORAGE_DEGRADED,
            "warning",
            "a copy of the replicated volumes is incomplete",
            remedy=f"Ceph repairs it; keep the storage nodes running. If this lasts, see {logs}.",
            command=_STATUS,
        )
    if pool.is_nearly_full:
        yield snapshot.problem(
            Kind.STORAGE_FULL,
            "critical",
            "the pool of the replicated volumes is nearly full",
            remedy="Delete unused images with `manor storage remove`, or give Ceph larger disks.",
            command=_STATUS,
        )


def _attachment_remedy(volume: ReplicatedVolume) -> str:
    if volume.is_damaged:
        return f"Its image is damaged or missing. Run `manor storage abandon {volume.name}`, and restore a backup."
    return (
        "Fix what the error names. If an unreachable node still holds the volume, reconnect it or power it off. "
        f"On {volume.node}, `journalctl -u manor-storage` has the details."
    )


def _check_volume(snapshot: HealthSnapshot, volume: ReplicatedVolume) -> Iterator[Problem]:
    if volume.error:
        yield snapshot.problem(
            Kind.STORAGE_UNAVAILABLE,
            "warning",
            f"{volume.name} is {volume.pending} on {volume.node}: {volume.error}",
            subject=volume.name,
            nodes=[volume.node],
            remedy=_attachment_remedy(volume),
            command=_STATUS,
        )
    if volume.obstacle:
        yield snapshot.problem(
            Kind.NO_FAILOVER,
            "warning",
            f"{volume.name} cannot fail over: {volume.obstacle}",
            subject=volume.name,
            nodes=[volume.node],
            remedy="Replicate every volume of its services, and keep a second node on which they may run.",
            command=_STATUS,
        )
    if volume.used_percent >= _FULL_WARNING_PERCENT:
        yield snapshot.problem(
            Kind.STORAGE_FULL,
            "critical" if volume.used_percent >= _FULL_CRITICAL_PERCENT else "warning",
            f"{volume.name} is at least {volume.used_percent}% full",
            subject=volume.name,
            nodes=[volume.node],
            remedy="Raise `size` in the volume's `x-manor`, and deploy.",
            command=_STATUS,
        )
