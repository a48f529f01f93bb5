"""Which copy of a named volume is the live one.

The live copy is the one on the pinned node. Any other is stale, even if it is the only one left, and becomes live only
by an operator's action. The one exception is a copy that appears on an empty node while nothing can write to the
volume: a move, a load or an operator has just put it there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from manor.model.volumes.node_copies import node_of_copy, shared_name
from manor.model.volumes.operation import Operation, running_on
from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.policy.facts import NodeFacts
from manor.model.volumes.replication import HeldVolume
from manor.model.volumes.status import Observation, VolumeStatus
from manor.model.volumes.transitions import Event, advance, begin_generation, next_generation


def has_copy(node: NodeFacts, key: str) -> bool | None:
    """Return whether a node has the volume `SANDBOX/NAME`; None if it has not reported on that sandbox."""
    if node_of_copy(key) not in ("", node.host):
        return None
    sandbox, _, name = shared_name(key).partition("/")
    reported = node.sandboxes[sandbox].volumes if sandbox in node.sandboxes else None
    return None if reported is None else name in reported


def held_by(node: NodeFacts, pin: VolumePin) -> HeldVolume:
    """Return what a node reports of a replicated volume."""
    if node.storage is None or pin.replication is None:
        return HeldVolume()
    return node.storage.held.get(pin.replication.image, HeldVolume())


def holders_of(key: str, nodes: Mapping[str, NodeFacts]) -> list[str]:
    """Return the nodes that have a copy and are not dead."""
    return [host for host, node in nodes.items() if node.state != "dead" and has_copy(node, key)]


def stale_holders(key: str, pin: VolumePin | None, nodes: Mapping[str, NodeFacts]) -> list[str]:
    """Return the holders other than the volume's node, beginning with the one that it has left last."""
    holders = holders_of(key, nodes)
    if pin is None:
        return holders
    others = [host for host in holders if host != pin.host]
    return sorted(others, key=lambda host: left_at(pin, host) or 0, reverse=True)


def status_of(key: str, pin: VolumePin, nodes: Mapping[str, NodeFacts], in_use: Collection[str] = ()) -> VolumeStatus:
    """Return a volume's status by its node's report. `in_use` has the volumes of jobs and one-off containers."""
    node = nodes.get(pin.host)
    if node is None:
        return VolumeStatus(pin, None)
    held = held_by(node, pin)
    observed = Observation(
        is_node_dead=node.state == "dead",
        has_copy=has_copy(node, key),
        is_attached=held.is_usable,
        is_held=held.is_busy or key in in_use,
    )
    return VolumeStatus(pin, observed)


def left_at(pin: VolumePin, host: str) -> int | None:
    """Return the generation from which a copy on a node is stale; None if the volume is there or has never moved.

    A volume's first node is not among its arrivals, so any node that they lack is taken for that one.
    """
    generation = None
    for arrival in pin.arrivals:
        if arrival.host == host:
            generation = None
        elif generation is None:
            generation = arrival.generation
    return None if host == pin.host else generation


def is_refilled_since_leaving(pin: VolumePin, host: str) -> bool:
    """Return whether a volume has got other content when or since it left a node. A move takes all writes along."""
    departure = left_at(pin, host)
    return departure is not None and pin.fill is not None and pin.fill.generation >= departure


def is_gone(key: str, pin: VolumePin, nodes: Mapping[str, NodeFacts]) -> bool:
    return status_of(key, pin, nodes).is_gone


def moved(pin: VolumePin | None, host: str, now: int, *, exists: bool) -> VolumePin:
    """Return the pin of a volume whose data is on `host` now. `exists`: that node has reported it."""
    event = Event.ADOPTED if exists else Event.MOVED
    return advance(VolumePin(host=host, ts=now), event) if pin is None else begin_generation(pin, event, host, now)


def follow_copies(
    pins: dict[str, VolumePin], nodes: Mapping[str, NodeFacts], now: int, say: Callable[[str], None]
) -> None:
    """Update all pins from the nodes' reports, also those of volumes that no role uses."""
    voided = _find_voided(nodes)
    for key, pin in pins.items():
        pins[key] = _with_reported_backup(key, _follow(key, pin, nodes, now), nodes, voided.get(key, 0))
        pins[key] = _with_continuous_backup(key, pins[key], nodes)
        if pins[key].host != pin.host:
            say(f"volume {key} is on {pins[key].host}")


def lift_fences(
    pins: dict[str, VolumePin],
    nodes: Mapping[str, NodeFacts],
    operations: Mapping[str, Operation],
    now: int,
    say: Callable[[str], None],
) -> None:
    """Let a node that was fenced, and has rejoined before its volume went elsewhere, use that volume again.

    The new generation ends the fence, and also fails any restore or load that was planned in reliance on it.
    """
    for key, pin in pins.items():
        node = nodes.get(pin.host)
        if node is None or node.state != "alive":
            continue
        sandbox, _, name = key.partition("/")
        fenced = node.sandboxes[sandbox].fences.get(name) if sandbox in node.sandboxes else None
        if fenced is None or fenced < pin.generation:
            continue
        if pin.lock is None and not pin.swap and running_on([key], operations) is None:
            pins[key] = replace(pin, ts=max(next_generation(pin, now), fenced + 1))
            say(f"volume {key} stays on {pin.host}, which is no longer fenced")


def _follow(key: str, pin: VolumePin, nodes: Mapping[str, NodeFacts], now: int) -> VolumePin:
    node = nodes.get(pin.host)
    is_alive = node is not None and node.state == "alive"
    if node is not None and has_copy(node, key):
        pin = advance(pin, Event.REPORTED)
        if is_alive and pin.lock is None:  # it may be written to from now on
            return replace(pin, empty_on=[])
    elif not is_alive:
        pin = advance(pin, Event.NODE_FAILED)
    gone = is_gone(key, pin, nodes)
    if pin.state is State.CHOSEN or pin.replication is not None or not (gone or pin.lock is not None):
        return pin
    fresh = [host for host in holders_of(key, nodes) if host in pin.empty_on]
    if gone and len(fresh) == 1:
        return moved(pin, fresh[0], now, exists=True)
    empty = {host for host, other in nodes.items() if other.state == "alive" and has_copy(other, key) is False}
    return replace(pin, empty_on=sorted({*pin.empty_on, *empty} - {pin.host}))


def _with_continuous_backup(key: str, pin: VolumePin, nodes: Mapping[str, NodeFacts]) -> VolumePin:
    """Copy the node's summary into the pin. It stays there if the node is gone, or returns without the volume."""
    node = nodes.get(pin.host)
    if node is None or not has_copy(node, key):
        return pin
    return replace(pin, continuous=node.continuous_backups.get(key), is_repository_local=node.is_repository_local)


def _find_voided(nodes: Mapping[str, NodeFacts]) -> dict[str, int]:
    """Return, by volume, the time until which its backups may be gone. Any node can delete those of a lost volume."""
    reported = (item for node in nodes.values() for item in node.voided_backups.items())
    return dict(sorted(reported))


def _with_reported_backup(key: str, pin: VolumePin, nodes: Mapping[str, NodeFacts], voided: int) -> VolumePin:
    """Keep the newest off-site backup in the pin, where it outlives the node."""
    node = nodes.get(pin.host)
    if pin.off_site is not None and pin.off_site.ts < max(voided, node.repository_since if node else 0):
        pin = replace(pin, off_site=None)
    if node is None or key not in node.off_site_backups:
        return pin
    backup = node.off_site_backups[key]
    is_of_earlier_volume = pin.id not in ("", backup.volume_id)
    is_of_earlier_stay = pin.off_site is not None and backup.ts < min(pin.off_site.ts, pin.began_at)
    if pin.off_site is not None and backup.generation and pin.off_site.generation:
        is_of_earlier_stay = backup.generation < pin.off_site.generation
    return pin if is_of_earlier_volume or is_of_earlier_stay else replace(pin, off_site=backup)
