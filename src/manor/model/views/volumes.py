"""Named volumes: where each is, which services mount it, and its backups."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from manor.model.project_section import MountRecord
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.protection import Protection, ProtectionLevel, find_live_nodes, protection_of
from manor.model.volumes.node_copies import node_of_copy, shared_name
from manor.model.volumes.pin import OffSiteBackup, RestorableSpan, SavedCopy, State, StoredBackup, VolumePin
from manor.model.volumes.replication import Stage
from manor.model.volumes.status import Observation, VolumeStatus


@dataclass
class VolumeInfo:
    name: str  # SANDBOX/NAME
    node: str | None = None  # to which it is pinned
    copies: list[str] = field(default_factory=list)  # nodes with another copy: stale, or of a `per-node` daemon
    users: list[str] = field(default_factory=list)  # the services that mount it, as PROJECT/NAME
    backups: list[StoredBackup] = field(default_factory=list)
    size: int | None = None  # bytes on disk
    # Each creation gives a new id. A pin stored by 1.0.0 or earlier may have none.
    id: str = ""
    generation: int = 0
    lost: bool = False  # its node is dead or forgotten, or no longer has it
    off_site: OffSiteBackup | None = None
    saved: SavedCopy | None = None
    replicated: bool = False
    next_off_site: int | Literal["never", "unknown"] = "never"  # when its next off-site backup is due
    spans: list[RestorableSpan] = field(default_factory=list)  # the latest of its continuous backup, oldest first
    is_repository_local: bool = False  # what is called off-site here is in a directory on its node's own disk
    protection: Protection = field(default_factory=Protection)


@dataclass
class Inventory:
    """All volumes of a cluster, by `SANDBOX/NAME`. Sizes are not set: only root can measure them.

    A volume that each node has for itself is listed under its shared name, and each copy as `SANDBOX/NAME@NODE`.
    """

    volumes: dict[str, VolumeInfo]
    live_nodes: set[str]
    unwritten: dict[str, set[str]] = field(default_factory=dict)  # shipped directories -> the nodes of their services
    unreported: set[str] = field(default_factory=set)  # nodes whose copies are unknown
    unsaved_copies: dict[str, list[str]] = field(default_factory=dict)  # the nodes of stale copies that no backup has

    def node_copies(self, key: str) -> list[VolumeInfo]:
        """Return the copies of a volume that nodes have for themselves."""
        return [volume for name, volume in sorted(self.volumes.items()) if shared_name(name) == key != name]


def take_inventory(schedule: Schedule, nodes: Mapping[str, NodeInfo]) -> Inventory:
    forgotten = schedule.cluster.forgotten
    pins = schedule.all_pins
    nodes = {host: node for host, node in nodes.items() if host not in forgotten}  # still listed for a second
    live_nodes = find_live_nodes(nodes)
    inventory = Inventory(
        volumes={key: _describe(key, pin, nodes.get(pin.host), live_nodes) for key, pin in pins.items()},
        live_nodes=live_nodes,
        unreported={host for host, node in nodes.items() if node.report is None},
    )
    for key in map(shared_name, pins):
        inventory.volumes.setdefault(key, VolumeInfo(key))
    for host, node in nodes.items():
        for sandbox, facts in node.report.sandboxes.items() if node.report is not None else ():
            for key in (f"{sandbox}/{name}" for name in facts.volumes or ()):
                volume = inventory.volumes.setdefault(key, VolumeInfo(key))
                if host != volume.node and not volume.replicated:
                    volume.copies.append(host)
        for key in node.report.backups.unsaved_copies if node.report and node.report.backups else ():
            inventory.unsaved_copies.setdefault(key, []).append(host)
        for key in _stale_on_disk(node, pins):
            inventory.volumes[key].copies.append(host)
    for role, part in schedule.roles.items():
        _add_services(inventory, schedule, role, part.sandbox)
    _join_node_copies(inventory)
    return inventory


def _join_node_copies(inventory: Inventory) -> None:
    """Give each node's own copy the services of its shared name, and that name the backups of its weakest copy."""
    levels = list(ProtectionLevel)
    copies = [volume for key, volume in inventory.volumes.items() if node_of_copy(key)]
    for copy in sorted(copies, key=lambda copy: levels.index(copy.protection.level), reverse=True):
        shared = inventory.volumes[shared_name(copy.name)]
        copy.users = shared.users
        if shared.node is None:
            shared.off_site, shared.spans, shared.protection = copy.off_site, copy.spans, copy.protection
            shared.next_off_site, shared.is_repository_local = copy.next_off_site, copy.is_repository_local


def users_of(schedule: Schedule, key: str) -> list[str]:
    """Return the daemons and commands that mount a volume, whether or not it is pinned."""
    key = shared_name(key)
    inventory = Inventory({key: VolumeInfo(key)}, set())
    for role, part in schedule.roles.items():
        _add_services(inventory, schedule, role, part.sandbox)
    return inventory.volumes[key].users


def deployed_mounts(schedule: Schedule, project: str) -> list[MountRecord]:
    """Return the records of the paths that have a volume in a project's running release."""
    section = schedule.project_of(project)
    return [] if section is None else [record for record in section.mounts if record.volume]


def _describe(key: str, pin: VolumePin, node: NodeInfo | None, live_nodes: set[str]) -> VolumeInfo:
    is_lost = VolumeStatus(pin, _observe(key, pin, node)).is_lost
    return VolumeInfo(
        key,
        pin.host,
        backups=pin.backups,
        id=pin.id,
        generation=pin.generation,
        lost=is_lost,
        off_site=pin.off_site,
        saved=pin.saved,
        replicated=pin.is_movable,
        next_off_site=_next_off_site(key, pin, node),
        spans=[] if pin.continuous is None else list(pin.continuous.spans),
        is_repository_local=pin.is_repository_local,
        protection=protection_of(pin, live_nodes, is_lost=is_lost),
    )


def _next_off_site(key: str, pin: VolumePin, node: NodeInfo | None) -> int | Literal["never", "unknown"]:
    """Only its node can tell, and only while the volume is ready there."""
    report = None if node is None or node.state == "dead" else node.report
    due = None if report is None or report.backups is None else report.backups.due
    if due is None or pin.lock is not None or pin.state is not State.PRESENT:
        return "unknown"
    return due.get(key) or "never"


def _stale_on_disk(node: NodeInfo, pins: Mapping[str, VolumePin]) -> list[str]:
    """Return the replicated volumes that also have a copy on the node's own disk.

    Those under conversion are left out, because that copy may be the newest.
    """
    if node.report is None or node.report.storage is None:
        return []
    replications = {key: pins[key].replication for key in node.report.storage.on_disk if key in pins}
    return [key for key, replication in replications.items() if replication and replication.stage == Stage.LIVE]


def _observe(key: str, pin: VolumePin, node: NodeInfo | None) -> Observation | None:
    if node is None:
        return None
    if node.report is None or node.state == "dead":
        return Observation(is_node_dead=node.state == "dead")
    sandbox, _, name = shared_name(key).partition("/")
    facts = node.report.sandboxes.get(sandbox)
    storage = node.report.storage
    held = storage.held.get(pin.replication.image) if storage and pin.replication else None
    return Observation(
        has_copy=None if facts is None or facts.volumes is None else name in facts.volumes,
        is_attached=held is not None and held.is_usable,
    )


def _add_services(inventory: Inventory, schedule: Schedule, role: str, sandbox: str | None) -> None:
    slots = schedule.slots_of(role)
    for service, setup in (pair for slot in slots.values() for pair in (slot.daemons | slot.commands).items()):
        for name in (*setup.volumes, *setup.shipped_volumes):
            if volume := inventory.volumes.get(key := f"{sandbox}/{name}"):
                volume.users = sorted({*volume.users, f"{role}/{service}"})
            elif name in setup.shipped_volumes:
                places = schedule.partial_state_of(role).place
                inventory.unwritten.setdefault(key, set()).update(*places.get(service, {}).values())
