"""Pin each volume to one node, and say when its services may use it.

lithos creates a volume wherever it is told to run its service, so these rules are what prevents a second, empty copy.
A volume without a pin is on the node that reports it. Otherwise a node is chosen, and nothing starts until a majority
has stored that choice: any later leader of a majority then knows it. `copies.py` says when a pin moves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.policy.copies import has_copy, held_by, holders_of, is_gone, moved
from manor.model.volumes.policy.facts import NodeFacts
from manor.model.volumes.transitions import Event, advance, create


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """Pins the volumes of one sandbox, which are named without it. It changes `pins` and `unpinned`."""

    sandbox: str | None
    pins: dict[str, VolumePin]
    unpinned: dict[str, str]  # why a volume has no node yet
    nodes: Mapping[str, NodeFacts]
    deleted: Mapping[str, int]  # the generation in which a volume was deleted
    now: int
    say: Callable[[str], None]

    def pin_group(self, group: Sequence[str], choose: Callable[[], tuple[str | None, str]], *, majority: bool) -> None:
        """Pin volumes that must share a node. `choose` returns the best node for their services, or why none fits."""
        self.find_existing(group)
        new = [name for name in group if self._key(name) not in self.pins]
        if not new or self.unpinned.keys() & group:
            return
        known = [self.pins[self._key(name)].host for name in group if name not in new]
        silent = [node.host for node in self.nodes.values() if node.state in ("alive", "suspect") and not node.reported]
        host = None
        why = ""
        if not majority:
            why = "this partition has no majority"
        elif silent:
            why = f"{silent[0]} has not listed its volumes"
        elif known:
            host = known[0]
        else:
            host, why = choose()
        for name in new:
            if host is None:
                self.unpinned[name] = why
            else:
                self.pins[self._key(name)] = self._create(name, host)
                self.say(f"volume {name} will be on {host}")

    def find_existing(self, names: Iterable[str]) -> None:
        """Pin those that have no node yet, but are on a disk."""
        for name in names:
            self._find_unpinned(name)

    def pin_if_written(self, name: str, preferred: set[str]) -> None:
        """Pin a shipped directory that a node reports. If several do, one wins, and the other copies are stale."""
        key = self._key(name)
        holders = holders_of(key, self.nodes)
        if holders and key not in self.pins:
            host = min(preferred.intersection(holders) or holders)
            self.pins[key] = advance(self._create(name, host), Event.REPORTED)
            self.say(f"volume {name} was written to, and is on {host}")

    def _key(self, name: str) -> str:
        return f"{self.sandbox}/{name}"

    def _create(self, name: str, host: str) -> VolumePin:
        key = self._key(name)
        return create(key, host, self.now, self.deleted.get(key, 0))

    def _find_unpinned(self, name: str) -> None:
        """Pin a volume that has no node yet to the one node that has it."""
        key = self._key(name)
        if key in self.pins and self.pins[key].state is not State.CHOSEN:
            return
        remedy = "`manor volumes remove --node` deletes a stale copy"
        if key in self.deleted:
            if holders := holders_of(key, self.nodes):
                self.unpinned[name] = f"it was deleted, but a copy is left on {' and '.join(holders)}; {remedy}"
            return
        holders = [host for host, node in self.nodes.items() if has_copy(node, key)]  # a dead node's copy counts too
        if len(holders) == 1:
            self.pins[key] = moved(self.pins.get(key), holders[0], self.now, exists=True)
            self.say(f"volume {name} is on {holders[0]}")
        elif holders:
            self.unpinned[name] = f"it exists on {' and '.join(holders)}; {remedy}"


class Wait(NamedTuple):
    cause: Literal["unpinned", "locked", "node_dead", "gone"]
    text: str  # follows the volume's name


def why_unavailable(
    key: str, pin: VolumePin | None, nodes: Mapping[str, NodeFacts], why_unpinned: str | None
) -> Wait | None:
    """Return why nothing may use a volume now, or None."""
    if pin is None or pin.state is State.CHOSEN:
        return Wait("unpinned", f"has no node yet: {why_unpinned}" if why_unpinned else "is being created")
    if pin.lock is not None:
        return Wait("locked", f"is locked for {pin.lock.reason}")
    if unattached := _why_not_attached(pin, nodes.get(pin.host)):
        return Wait("locked", unattached)
    if pin.is_movable and pin.state is State.SWAPPING:
        return Wait("gone", "was being restored or loaded when its node failed; if this lasts, repeat that")
    if pin.host in nodes and nodes[pin.host].state == "dead":  # its last report may predate a move
        return Wait("node_dead", f"is on {pin.host}, which is dead")
    if pin.host not in nodes:
        return Wait("gone", f"was on {pin.host} and is gone; restore a backup")
    if is_gone(key, pin, nodes):
        remedy = "mount its disk, repeat an interrupted `manor volumes move`, or restore a backup"
        return Wait("gone", f"was on {pin.host} and is gone; {remedy}")
    if pin.state is State.SWAPPING:
        return Wait("gone", f"waits for {pin.host} to finish a move or restore; see `manor volumes`")
    if pin.state is State.AWAITING_DUMP:
        return Wait("locked", f"is being restored from a dump on {pin.host}")
    return None


def _why_not_attached(pin: VolumePin, node: NodeFacts | None) -> str | None:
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


def confirm_pins(
    pins: dict[str, VolumePin], nodes: Mapping[str, NodeFacts], parent_hash: str | None, total: int
) -> None:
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


def merge_groups(groups: Iterable[Collection[str]]) -> list[list[str]]:
    """Unite those that have a member in common."""
    group_of: dict[str, frozenset[str]] = {}
    for names in groups:
        merged = frozenset(names).union(*(group_of.get(name, ()) for name in names))
        group_of |= dict.fromkeys(merged, merged)
    return sorted(map(sorted, set(group_of.values())))
