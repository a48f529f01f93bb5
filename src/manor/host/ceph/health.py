"""Judge the pool from what Ceph reports. Pure. The structs have the fields of Ceph's JSON that are used."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from manor.host.ceph.config import StorageConfig
from manor.model.volumes.replication import COPIES, PoolHealth

_USABLE_SHARE: Final = 0.8  # Ceph calls an OSD nearly full at 85 %, and stops writes at 95 %
_METADATA_BYTES: Final = 512 << 20
_CAPACITY_STEP: Final = 64 << 20  # each change of a report starts a scheduling round
# The states in which a placement group holds its requests, and for how many seconds it may. Ceph notices a silent
# replica sooner.
_STALLED_MAX_S: Final = {"laggy": 30.0, "peering": 60.0, "activating": 60.0}
_FAULTS: Final = frozenset({"inconsistent", "laggy", "stale"})
_DAMAGED: Final = frozenset({"inconsistent", "failed_repair"})  # a dying disk leaves these until it is replaced
_SETTLED: Final = _DAMAGED | {"active", "clean", "undersized", "degraded", "scrubbing", "deep", "remapped"}


class Osd(Struct):
    osd: int
    uuid: str
    up: int
    state: list[str]
    public_addr: str = ""  # HOST:PORT/NONCE


class PoolSettings(Struct):
    pool_name: str
    size: int
    min_size: int
    flags_names: str = ""
    quota_max_bytes: int = 0


class OsdMap(Struct):
    modified: str
    osds: list[Osd]
    pools: list[PoolSettings]
    blocklist: dict[str, str] = {}  # client -> when its fence expires


class Monitor(Struct):
    name: str
    public_addr: str = ""


class MonitorMap(Struct):
    mons: list[Monitor]


class Quorum(Struct):
    quorum_names: list[str]
    monmap: MonitorMap


class _OsdDisk(Struct):
    bluestore_bdev_size: str = ""  # unknown until its first start


class _Statistics(Struct):
    stored: int
    max_avail: int


class _PoolUsage(Struct):
    name: str
    stats: _Statistics


class _Usage(Struct):
    pools: list[_PoolUsage]


class _PlacementGroup(Struct):
    state: str  # such as `active+clean`
    id: str = ""
    acting: list[int] = []  # its OSDs, the primary first

    @property
    def flags(self) -> set[str]:
        return set(self.state.split("+"))


class Observation(Struct):
    osd_map: OsdMap
    quorum: Quorum
    error: str = ""
    images: dict[str, int] = {}
    unmapped: list[str] = []
    groups: list[_PlacementGroup] = []
    disks: list[_OsdDisk] = []
    usage: _Usage | None = None

    def osd_number(self, server_id: str) -> int | None:
        return next((osd.osd for osd in self.osd_map.osds if osd.uuid == server_id), None)

    def primary_groups(self, server_id: str) -> list[_PlacementGroup]:
        own = self.osd_number(server_id)
        return [group for group in self.groups if own in group.acting[:1]]

    def repairable_groups(self, server_id: str) -> set[str]:
        """Return a primary OSD's placement groups that have all copies, but had a damaged one at the last scrub."""
        return {group.id for group in self.primary_groups(server_id) if {"clean", "inconsistent"} <= group.flags}

    @property
    def addresses(self) -> set[str]:
        """The addresses of all monitors and OSDs."""
        endpoints = [osd.public_addr for osd in self.osd_map.osds]
        endpoints += [monitor.public_addr for monitor in self.quorum.monmap.mons]
        return {endpoint.rpartition(":")[0].strip("[]") for endpoint in endpoints}


class StallWatch:
    """Tells when this node's OSD must peer again, because a placement group holds its requests for too long.

    That can last for ever while all daemons are up: after memory pressure (https://github.com/ceph/ceph/pull/71663),
    or if the monitors have missed an OSD's restart.
    """

    def __init__(self, server_id: str) -> None:
        self._server_id = server_id
        self._deadlines: dict[str, float] = {}

    def reset(self) -> None:
        self._deadlines = {}

    def stuck_osd(self, seen: Observation, now: float) -> int | None:
        deadlines = {}
        for group in seen.primary_groups(self._server_id):
            if limits := [limit for state, limit in _STALLED_MAX_S.items() if state in group.flags]:
                deadlines[group.id] = self._deadlines.get(group.id, now + max(limits))
        self._deadlines = deadlines
        if all(now < deadline for deadline in deadlines.values()):
            return None
        self.reset()
        return seen.osd_number(self._server_id)


def usable_bytes(disk_size: int) -> int:
    """Return how many bytes of a disk volumes may take."""
    return max(0, int(disk_size * _USABLE_SHARE) - _METADATA_BYTES) // _CAPACITY_STEP * _CAPACITY_STEP


def judge_pool(config: StorageConfig, seen: Observation) -> PoolHealth:
    pool = next((pool for pool in seen.osd_map.pools if pool.pool_name == config.pool), None)
    if pool is None:
        return PoolHealth(error=f"Ceph has no pool `{config.pool}`")
    running = {osd.uuid for osd in seen.osd_map.osds if osd.up}
    down = [
        name
        for name, server in sorted(config.servers.items())
        if server.id not in running or server.monitor_name(name) not in seen.quorum.quorum_names
    ]
    states = [group.flags for group in seen.groups]
    flags = set(pool.flags_names.split(",")).union(*(osd.state for osd in seen.osd_map.osds))
    is_clean = bool(states) and all("clean" in state and state.isdisjoint(_FAULTS) for state in states)
    all_run = all(server.id in running for server in config.servers.values())
    return PoolHealth(
        error=_error(pool, flags, seen.error),
        down=down,
        is_clean=is_clean and not down,
        is_recovering=not is_clean and (all_run or any(state - _SETTLED for state in states)),
        is_nearly_full=not flags.isdisjoint({"nearfull", "backfillfull", "full"}),
        capacity=_capacity(pool, seen),
        images=seen.images,
        unmapped=seen.unmapped,
    )


def _error(pool: PoolSettings, flags: set[str], lock_error: str) -> str:
    if pool.size < COPIES or pool.min_size < COPIES - 1:
        return f"the pool has `size` {pool.size} and `min_size` {pool.min_size}, and needs {COPIES} and {COPIES - 1}"
    if "full" in flags:
        return "the pool is full"
    return lock_error and f"no lock can be taken in the pool: {lock_error}"


def _capacity(pool: PoolSettings, seen: Observation) -> int:
    limits = [int(disk.bluestore_bdev_size) for disk in seen.disks if disk.bluestore_bdev_size]
    if seen.usage is not None:
        limits += [
            usage.stats.stored + usage.stats.max_avail for usage in seen.usage.pools if usage.name == pool.pool_name
        ]
    if pool.quota_max_bytes:
        limits.append(pool.quota_max_bytes)
    return usable_bytes(min(limits, default=0))
