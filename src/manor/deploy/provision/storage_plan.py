"""Decide what `manor storage enable` does: create Ceph, add clients, or rebuild one storage node. Pure.

- Storage that may have data is never created anew.
- A node that returns with a Ceph cluster that was given up counts as blank, once the others use a new one.
- At most one storage node is rebuilt at a time. The command then checks that the other two have every write.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from manor.config.display import format_size
from manor.deploy.provision.errors import SetupFailed
from manor.host.ceph.config import MONITOR_PORT, Disk, Server, StorageConfig, new_key
from manor.host.ceph.protocol import NodeFacts
from manor.model.volumes.replication import COPIES, PoolHealth

DISK_MIN: Final = 2 << 30
ROUND_TRIP_MAX_MS: Final = 10.0
_ROUND_TRIP_USUAL_MS: Final = 2.0
# The kernel leaves about this much of a machine with 8 GB.
_MEMORY_MIN: Final = 7 << 30
_MEMORY_MIN_SMALL: Final = 7 << 29
_RELEASE_MIN: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """The options of `manor storage enable`. `disks` is by node; the empty name stands for all."""

    nodes: Sequence[str] = ()
    disks: Mapping[str, Disk]
    small_caches: bool = False
    rebuild: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoragePlan:
    config: StorageConfig
    # These nodes get an empty copy.
    fresh: list[str]
    # This node's copy is deleted.
    given_up: str | None = None

    def risk(self, health: PoolHealth) -> str | None:
        """Return why the copy on `given_up` is still needed, or None.

        After an interruption, its successor is listed in its place.
        """
        assert self.given_up is not None
        unbuilt = {name for name, server in self.config.servers.items() if not server.is_built}
        down = [self.given_up if name in unbuilt else name for name in health.down]
        return replace(health, down=down).risk_of_losing(self.given_up)


def obsolete_nodes(facts: Mapping[str, NodeFacts]) -> list[str]:
    """Return the nodes set up for a Ceph cluster that no node attaches volumes from, while another is in use."""
    in_use = {node.config.fsid for node in facts.values() if node.config is not None and node.is_agent_enabled}
    return [name for name, node in facts.items() if in_use and node.config and node.config.fsid not in in_use]


def without_obsolete(facts: Mapping[str, NodeFacts]) -> dict[str, NodeFacts]:
    """Return the facts as they will be once the obsolete nodes' daemons are removed."""
    blank = {name: replace(facts[name], config=None, server_id="") for name in obsolete_nodes(facts)}
    return {**facts, **blank}


def current_config(facts: Mapping[str, NodeFacts]) -> StorageConfig | None:
    """Return the newest storage config, with the keys that only servers store. Raises SetupFailed."""
    configs = {name: node.config for name, node in without_obsolete(facts).items() if node.config is not None}
    if not configs:
        return None
    newest = max(configs.values(), key=lambda config: (config.is_formed, config.serial))
    if foreign := [name for name, config in configs.items() if config.fsid != newest.fsid and config.is_formed]:
        raise SetupFailed(
            f"{foreign[0]} and {newest.node} belong to different Ceph clusters; "
            "if one is obsolete, run `systemctl disable --now manor-storage` on its nodes, and repeat the command"
        )
    keyed = next((config for config in configs.values() if config.admin_key and config.fsid == newest.fsid), newest)
    return replace(newest, admin_key=keyed.admin_key, monitor_key=keyed.monitor_key)


def with_clients(config: StorageConfig, addresses: Mapping[str, str]) -> StorageConfig:
    """Return the config with these nodes as its clients.

    Ceph keeps its addresses if the cluster changes to others, so a node keeps its earlier ones too.
    """
    clients = {name: sorted({address, *config.clients.get(name, ())}) for name, address in addresses.items()}
    return replace(config, clients=clients, serial=config.serial + 1)


def plan_storage(wishes: Wishes, addresses: Mapping[str, str], facts: Mapping[str, NodeFacts]) -> StoragePlan:
    """Decide which nodes keep, get or give up a copy.

    `addresses` has all members, and `facts` those that are reachable. Raises SetupFailed.
    """
    facts = without_obsolete(facts)
    before = current_config(facts) or _new_config(addresses, facts)
    names = _choose_nodes(wishes, before, addresses, facts)
    kept = {name: before.servers[name] for name in names if _keeps_copy(name, wishes, before, facts[name])}
    lost = sorted(before.servers.keys() - kept.keys())
    if before.is_formed and sum(server.is_built for server in kept.values()) < COPIES - 1:
        raise SetupFailed(
            f"without the copy on {' and '.join(lost)}, fewer than two would be left; replace one node at a time. "
            "If two are gone for good, run `manor storage disable --abandon-volumes`, and restore a backup"
        )
    # An earlier attempt has failed and its monitors expect each other, so the plan starts from scratch.
    if not before.is_formed and lost:
        before = replace(_new_config(addresses, facts, is_retry=True), serial=before.serial)
        kept = {}
    fresh = {
        name: Server(address=addresses[name], id=str(uuid.uuid4()), disk=_disk(name, wishes))
        for name in names
        if name not in kept
    }
    if wishes.small_caches and before.is_formed and not before.small_caches:
        raise SetupFailed("storage was enabled without --small-caches; leave it out")
    config = replace(before, servers=kept | fresh, small_caches=before.small_caches or wishes.small_caches)
    ids = {server.id for server in config.servers.values()}
    leftovers = [name for name, node in facts.items() if node.server_id and node.server_id not in ids]
    given_up = next(iter(lost or leftovers), None) if before.is_formed else None
    if not fresh:
        _require_same_disks(wishes, kept)
    return StoragePlan(config=with_clients(config, addresses), fresh=list(fresh), given_up=given_up)


def require_no_earlier_data(facts: Mapping[str, NodeFacts]) -> None:
    if used := [name for name, node in without_obsolete(facts).items() if node.server_id]:
        raise SetupFailed(f"{used[0]} has the data of an earlier Ceph cluster; move /var/lib/manor-ceph away there")


def _new_config(
    addresses: Mapping[str, str], facts: Mapping[str, NodeFacts], *, is_retry: bool = False
) -> StorageConfig:
    if silent := sorted(addresses.keys() - facts.keys()):
        raise SetupFailed(f"{silent[0]} is unreachable; start it, or give it up with `manor node forget {silent[0]}`")
    if not is_retry:
        require_no_earlier_data(facts)
    return StorageConfig(fsid=str(uuid.uuid4()), key=new_key(), admin_key=new_key(), monitor_key=new_key())


def _choose_nodes(
    wishes: Wishes, before: StorageConfig, addresses: Mapping[str, str], facts: Mapping[str, NodeFacts]
) -> list[str]:
    for name in filter(None, (*wishes.nodes, *wishes.disks, wishes.rebuild)):
        if name not in addresses:
            raise SetupFailed(f"unknown node `{name}`; known are {', '.join(addresses)}")
    if len(addresses) < COPIES:
        raise SetupFailed(f"replicated storage needs {COPIES} nodes; add one with `manor setup HOST`")
    present = before.servers.keys() & addresses.keys()
    names = sorted(set(wishes.nodes) or (present if len(present) == COPIES else addresses))
    if len(names) != COPIES:
        example = " ".join(
            f"--node {name}" for name in sorted(addresses, key=lambda name: name not in present)[:COPIES]
        )
        raise SetupFailed(f"name the {COPIES} storage nodes, such as `{example}`")
    if others := [name for name in (*wishes.disks, wishes.rebuild) if name and name not in names]:
        raise SetupFailed(f"{others[0]} is no storage node; those are {', '.join(names)}, unless --node names others")
    if silent := [name for name in names if name not in facts]:
        raise SetupFailed(
            f"{silent[0]} is unreachable; start it, or to replace it, run `manor node forget {silent[0]}` "
            "and `manor setup HOST` first"
        )
    return names


def _keeps_copy(name: str, wishes: Wishes, before: StorageConfig, node: NodeFacts) -> bool:
    server = before.servers.get(name)
    if server is None:
        return False
    if server.is_built:
        return node.server_id == server.id and name != wishes.rebuild
    # An interrupted command is resumed, unless another disk is requested.
    return _wished_disk(name, wishes) in (None, server.disk)


def _wished_disk(name: str, wishes: Wishes) -> Disk | None:
    return wishes.disks.get(name, wishes.disks.get(""))


def _disk(name: str, wishes: Wishes) -> Disk:
    if (disk := _wished_disk(name, wishes)) is None:
        raise SetupFailed(f"{name} needs an empty disk for its copy; name it, such as `--device /dev/sdb`")
    return disk


def _require_same_disks(wishes: Wishes, servers: Mapping[str, Server]) -> None:
    if all(server.is_built for server in servers.values()):
        for name, server in servers.items():
            if _wished_disk(name, wishes) not in (None, server.disk):
                raise SetupFailed(
                    f"{name} already has its copy on {describe_disk(server.disk)}; "
                    f"to change that, add `--rebuild {name}`, for one node at a time"
                )


def describe_disk(disk: Disk) -> str:
    return disk.device or f"a file of {format_size(disk.file_size)}"


def unmet_requirements(plan: StoragePlan, facts: Mapping[str, NodeFacts]) -> Iterator[str]:
    for name, node in facts.items():
        if not node.has_kernel_client:
            yield f"{name}: its kernel has no `rbd` module; boot the distribution's standard kernel"
        if name not in plan.fresh:
            continue
        memory = f"{name} has {format_size(node.memory)} of memory"
        if node.memory < _MEMORY_MIN_SMALL:
            yield f"{memory}, and a storage node needs 4 GB even with --small-caches; use a larger machine"
        elif node.memory < _MEMORY_MIN and not plan.config.small_caches:
            yield f"{memory}, and Ceph's default caches need 8 GB; use a larger machine, or add --small-caches"
        if not node.has_address:
            yield f"{name} is behind NAT, which Ceph does not support; run `manor setup --encrypt` first"
        if not node.are_ports_free and not node.server_id:
            yield f"{name}: port {MONITOR_PORT} is in use; stop that program, or use `manor storage connect`"
        if node.round_trip_ms > ROUND_TRIP_MAX_MS:
            yield (
                f"{name} is {node.round_trip_ms:.0f} ms away from another storage node, and every write would wait "
                f"for several round trips; choose nodes within {ROUND_TRIP_MAX_MS:.0f} ms of each other"
            )


def risks(plan: StoragePlan, facts: Mapping[str, NodeFacts]) -> Iterator[str]:
    if any(not plan.config.servers[name].disk.device for name in plan.fresh):
        yield "Ceph advises against a file in place of a device: it is slower, and fails with the node's file system"
    if plan.fresh and plan.config.small_caches:
        yield "small caches are below Ceph's minimum: reads are slower, and a repair may run a node out of memory"
    if unsynchronized := [name for name in plan.fresh if not facts[name].is_clock_synchronized]:
        yield f"NTP has not set the clock of {', '.join(unsynchronized)}; run `timedatectl set-ntp true` there"
    if (slowest := max((facts[name].round_trip_ms for name in plan.fresh), default=0)) > _ROUND_TRIP_USUAL_MS:
        yield f"the storage nodes are up to {slowest:.1f} ms apart, and every write waits for several round trips"


def require_one_release(config: StorageConfig, facts: Mapping[str, NodeFacts]) -> None:
    for name, node in facts.items():
        if node.ceph_release < _RELEASE_MIN:
            raise SetupFailed(f"{name} has Ceph {node.ceph_release}, and needs {_RELEASE_MIN}; upgrade its system")
    releases = {name: facts[name].ceph_release for name in sorted(config.servers)}
    if len(set(releases.values())) > 1:
        listed = ", ".join(f"{release} on {name}" for name, release in releases.items())
        raise SetupFailed(f"the storage nodes need one release of Ceph, and have {listed}; give them the same system")
