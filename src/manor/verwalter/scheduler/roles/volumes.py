"""Named volumes: pin each to one node, and with it the daemons and commands that mount it.

lithos creates a volume wherever it is told to run its user, so this module is what prevents a second, empty copy. A
volume without a pin is on the node that reports it. Otherwise a node is chosen, and nothing starts until a majority has
stored that choice: any later leader of a majority then knows it. `volume_copies.py` says when a pin moves. Volumes that
only `per-node` daemons mount exist on each node and are not pinned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from manor.verwalter.scheduler.roles.declaration import PerNode
from manor.verwalter.scheduler.roles.nodes import Node, amounts
from manor.verwalter.scheduler.roles.placement import Location, NodeUsage, tie_value
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.shipped_volumes import binding_volumes, hosts_of_sharers, pin_written_volumes
from manor.verwalter.scheduler.roles.state import Setup
from manor.verwalter.scheduler.roles.volume_copies import has_copy, held_by, holders_of, is_gone
from manor.verwalter.scheduler.roles.volume_copies import moved as moved
from manor.verwalter.scheduler.volume_wait import VolumeCause, VolumeWait
from manor.volumes.pin import State, VolumePin
from manor.volumes.transitions import Event, advance, create

CONFIRM_EVERY_MS: Final = 500


def locate(this: RoleRound, setup: Setup | None) -> Location | None:
    """Where a daemon or command must run because of its volumes; None if it may run anywhere."""
    names = [] if setup is None else binding_volumes(this, setup)
    names = names and sorted(set(names) - _per_node_volumes(this))
    if not names:
        return None
    for name in names:
        if (unavailable := _unavailable(this, name)) is not None:
            return unavailable
    hosts = {name: this.pins[f"{this.sandbox}/{name}"].host for name in names}
    where = ", ".join(f"volume `{name}` is on {host}" for name, host in hosts.items())
    if len(set(hosts.values())) > 1:
        wait = VolumeWait(cause="split", volume=f"{this.sandbox}/{names[0]}")
        return Location(None, f"{where}; move them to one node", wait)
    return Location(hosts[names[0]], where)


def _unavailable(this: RoleRound, name: str) -> Location | None:
    """Why nothing may use a volume now."""
    key = f"{this.sandbox}/{name}"
    pin = this.pins.get(key)

    def waiting(cause: VolumeCause, text: str) -> Location:
        host = None if pin is None else pin.host
        stale = [holder for holder in holders_of(key, this.nodes) if holder != host]
        return Location(None, f"volume `{name}` {text}", VolumeWait(cause=cause, volume=key, node=host, stale=stale))

    if pin is None or pin.state is State.CHOSEN:
        why = this.unpinned.get(name, "waiting for a majority of the nodes to store the choice")
        return waiting("unpinned", f"has no node yet: {why}")
    if pin.lock is not None:
        return waiting("locked", f"is locked for {pin.lock.reason}")
    if unattached := _why_not_attached(pin, this.nodes.get(pin.host)):
        return waiting("locked", unattached)  # older nodes reject a new cause
    if pin.is_movable and pin.state is State.SWAPPING:
        return waiting("gone", "was being restored or loaded when its node failed; if this lasts, repeat that")
    if pin.host in this.nodes and this.nodes[pin.host].state == "dead":  # its last report may predate a move
        return waiting("node_dead", f"is on {pin.host}, which is dead; wait for it, or restore a backup elsewhere")
    if pin.host not in this.nodes:
        return waiting("gone", f"was on {pin.host} and is gone; restore a backup")
    if is_gone(key, pin, this.nodes):
        remedy = "mount its disk, repeat an interrupted `manor volumes move`, or restore a backup"
        return waiting("gone", f"was on {pin.host} and is gone; {remedy}")
    if pin.state is State.SWAPPING:
        return waiting("gone", f"waits for {pin.host} to finish a move or restore; see `manor volumes`")
    if pin.state is State.AWAITING_DUMP:
        return waiting("locked", f"is being restored from a dump on {pin.host}")
    return None


def _why_not_attached(pin: VolumePin, node: Node | None) -> str | None:
    replication = pin.replication
    if replication is None or replication.is_local:
        return None
    if node is None or node.state == "dead":
        obstacle = replication.obstacle or "no other node has the images yet"
        return f"is replicated, but cannot leave {pin.host}, which is dead: {obstacle}" if pin.is_movable else None
    held = held_by(node, pin)
    if replication.is_served and (held.is_usable or not node.reported):  # a new leader stops nothing
        return None
    error = held.error if node.can_attach or not node.reported else "its storage is off; see `manor storage status`"
    return f"is {replication.activity} on {pin.host}" + (f": {error}" if error else "")


def why_cannot_run(this: RoleRound, user: str, setup: Setup, node: Node) -> str | None:
    """What keeps the user of a volume off a node, apart from its image's delivery and its resources."""
    if user in this.role.daemons and (rule := node.unmet(this.role.daemons[user].placement.require)):
        return f"{this.name}/{user} requires `{rule}`, which {node.host} does not satisfy"
    if not this.can_run(node, setup.image):
        return f"{node.host} is {node.architecture}, and cannot run the image {setup.image}"
    return None


def pinned_hosts(this: RoleRound) -> dict[str, str]:
    """Volume -> node, for the volumes that the role uses."""
    pins = {name: this.pins.get(f"{this.sandbox}/{name}") for group in volume_groups(this) for name in group}
    return {name: pin.host for name, pin in pins.items() if pin is not None and pin.state is not State.CHOSEN}


def confirm_pins(pins: dict[str, VolumePin], nodes: Mapping[str, Node], parent_hash: str | None, total: int) -> None:
    """Count the nodes that have stored the parent schedule, and so its pins. `total`: members of the cluster."""
    for key, pin in list(pins.items()):
        if pin.state is not State.CHOSEN:
            continue
        stored_by = {
            *pin.stored_by,
            *(host for host, node in nodes.items() if parent_hash and node.schedule == parent_hash),
        }
        if 2 * len(stored_by) > total:
            pins[key] = advance(pin, Event.STORED)
        else:
            pins[key] = msgspec.structs.replace(pin, stored_by=sorted(stored_by))


def pin_volumes(
    this: RoleRound, pins: dict[str, VolumePin], room: NodeUsage, *, majority: bool, deleted: Collection[str] = ()
) -> None:
    """Record where the role's volumes are reported, and choose a node for new ones."""
    pin_written_volumes(this, pins)
    for group in volume_groups(this):
        keys = {name: f"{this.sandbox}/{name}" for name in group}
        for name, key in keys.items():
            _find_unpinned(this, pins, name, was_deleted=key in deleted)
        known = [pins[key] for key in keys.values() if key in pins]
        new = [name for name in group if keys[name] not in pins]
        if new and not this.unpinned.keys() & group:
            host, why = _choose(this, group, known, room) if majority else (None, "this partition has no majority")
            for name in new:
                if host is None:
                    this.unpinned[name] = why
                else:
                    pins[keys[name]] = create(keys[name], host, this.now, this.deleted_volumes.get(keys[name], 0))
                    this.say(f"volume {name} will be on {host}")
        if any(key in pins and pins[key].state is State.CHOSEN for key in keys.values()):
            this.wake(this.now + CONFIRM_EVERY_MS)


def _find_unpinned(this: RoleRound, pins: dict[str, VolumePin], name: str, *, was_deleted: bool) -> None:
    """Pin a volume that has no node yet to the one node that has it."""
    key = f"{this.sandbox}/{name}"
    if key in pins and pins[key].state is not State.CHOSEN:
        return
    remedy = "`manor volumes remove --node` deletes a stale copy"
    if was_deleted:
        if holders := holders_of(key, this.nodes):
            this.unpinned[name] = f"it was deleted, but a copy is left on {' and '.join(holders)}; {remedy}"
        return
    holders = [host for host, node in this.nodes.items() if has_copy(node, key)]  # a dead node's copy counts too
    if len(holders) == 1:
        pins[key] = moved(pins.get(key), holders[0], this.now, exists=True)
        this.say(f"volume {name} is on {holders[0]}")
    elif holders:
        this.unpinned[name] = f"it exists on {' and '.join(holders)}; {remedy}"


def _choose(
    this: RoleRound, group: Sequence[str], known: Sequence[VolumePin], room: NodeUsage
) -> tuple[str | None, str]:
    """The node for new volumes, or why there is none: with their siblings, else where the most disk is free."""
    if silent := [
        host for host, node in this.nodes.items() if node.state in ("alive", "suspect") and not node.reported
    ]:
        return None, f"{silent[0]} has not reported its volumes"
    if known:
        return known[0].host, ""
    users = {name: setup for name, setup in setups_of(this) if set(setup.volumes) & set(group)}
    require = [
        rule for name in users if name in this.role.daemons for rule in this.role.daemons[name].placement.require
    ]
    need = amounts(sum(one.cpu or 0 for one in users.values()), sum(one.memory or 0 for one in users.values()))
    running = {host for name in users for counts in this.state.place.get(name, {}).values() for host in counts}
    suitable = [
        node
        for node in this.nodes.values()
        if (node.state, node.mode) == ("alive", "active")
        and node.unmet(require) is None
        and all(this.can_run(node, setup.image) for setup in users.values())
        and (node.host in running or room.lacks(node.host, need) is None)
    ]
    if any(options.replicated for name, options in this.role.volumes.items() if name in group):
        suitable = [node for node in suitable if node.can_attach] or suitable
    # A running daemon may have data in an anonymous volume, which it takes along only on that node.
    suitable = [node for node in suitable if node.host in running] or suitable
    suitable = [node for node in suitable if all(node.has_image(this.sandbox, one.image) for one in users.values())]
    if not suitable:
        return None, f"no active node has the image, labels and resources for {', '.join(users)}"

    sharing = hosts_of_sharers(this, {name for setup in users.values() for name in setup.shipped_volumes})

    def rank(node: Node) -> tuple[bool, int, int]:
        free_gib = node.sandboxes.get(this.sandbox or "", {}).get("free_gib", 0)
        return node.host in sharing, free_gib, tie_value(this.name, group[0], node.host)

    return max(suitable, key=rank).host, ""


def volume_groups(this: RoleRound) -> list[list[str]]:
    """The role's volumes, grouped by having to share a node."""
    per_node = _per_node_volumes(this)
    return merge_groups(set(binding_volumes(this, setup)) - per_node for _, setup in setups_of(this))


def merge_groups(groups: Iterable[Collection[str]]) -> list[list[str]]:
    """Unite those that have a member in common."""
    group_of: dict[str, frozenset[str]] = {}
    for names in groups:
        merged = frozenset(names).union(*(group_of.get(name, ()) for name in names))
        group_of |= dict.fromkeys(merged, merged)
    return sorted(map(sorted, set(group_of.values())))


def setups_of(this: RoleRound) -> Iterator[tuple[str, Setup]]:
    for _, slot in sorted(this.state.slots.items()):
        yield from sorted(slot.commands.items())
        yield from sorted(slot.daemons.items())


def _per_node_volumes(this: RoleRound) -> set[str]:
    per_node = {name for name, daemon in this.role.daemons.items() if isinstance(daemon.instances, PerNode)}
    mounts = [
        (name, volume) for name, setup in setups_of(this) if name in this.role.daemons for volume in setup.volumes
    ]
    return {volume for _, volume in mounts} - {volume for name, volume in mounts if name not in per_node}
