"""The life of a volume, as one table.

- No event leads from a state with data to one in which a start creates the volume. Only deleting the pin does.
- An event that changes the node or the content begins a new generation. The id stays.
"""

from __future__ import annotations

import hashlib
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from manor.model.volumes.pin import Arrival, Fill, State, VolumePin
from manor.model.volumes.replication import Replication

_ARRIVALS_MAX: Final = 10
_ORIGINS_MAX: Final = 10


class Event(Enum):
    STORED = auto()  # by a majority
    REPORTED = auto()  # by its node
    NODE_FAILED = auto()  # if that returns without the data, it is a loss
    DUMP_KEPT = auto()
    MOVED = auto()  # with whatever data it had
    FILLED = auto()  # by a restore or a load
    ADOPTED = auto()  # a copy that a node reports becomes the live one
    COMMITTED = auto()  # an operation, whose content is still beside the volume
    SWAPPED = auto()


# An event changes nothing in the states that its row lacks.
TRANSITIONS: Final[dict[Event, dict[State, State]]] = {
    Event.STORED: {State.CHOSEN: State.RESERVED},
    Event.REPORTED: dict.fromkeys(set(State) - {State.SWAPPING}, State.PRESENT),
    Event.NODE_FAILED: {State.ARRIVING: State.PRESENT},
    Event.DUMP_KEPT: {State.RESERVED: State.AWAITING_DUMP},
    Event.MOVED: {
        State.CHOSEN: State.RESERVED,
        State.RESERVED: State.RESERVED,
        State.AWAITING_DUMP: State.AWAITING_DUMP,
        State.SWAPPING: State.ARRIVING,
        State.ARRIVING: State.ARRIVING,
        State.PRESENT: State.ARRIVING,
    },
    Event.FILLED: dict.fromkeys(State, State.ARRIVING),
    Event.ADOPTED: dict.fromkeys(State, State.PRESENT),
    Event.COMMITTED: dict.fromkeys(State, State.SWAPPING),
    Event.SWAPPED: {State.SWAPPING: State.ARRIVING},
}


def create(key: str, host: str, now: int, deleted_at: int = 0) -> VolumePin:
    """Return a new volume. `deleted_at` is the generation in which the last one of this name was deleted."""
    generation = max(now, deleted_at + 1)
    id = hashlib.blake2b(f"{key} {host} {generation}".encode(), digest_size=4).hexdigest()
    return VolumePin(host=host, ts=generation, id=id, created_ts=generation, oldest_copy=deleted_at)


def advance(pin: VolumePin, event: Event, operation: str = "") -> VolumePin:
    """Apply an event within the present generation. COMMITTED needs the id of the operation."""
    state = TRANSITIONS[event].get(pin.state)
    if state is None:
        return pin
    return replace(
        pin,
        confirmed=True,
        stored_by=[],
        exists=state is State.PRESENT,
        arriving=state in (State.SWAPPING, State.ARRIVING),
        swap=operation if state is State.SWAPPING else "",
        move_source="",
        awaits_dump=state is State.AWAITING_DUMP,
        restored=pin.restored or event in (Event.FILLED, Event.DUMP_KEPT),
    )


def begin_generation(pin: VolumePin, event: Event, host: str, now: int) -> VolumePin:
    """Apply MOVED, FILLED or ADOPTED. Every copy but that on `host` is stale from now on."""
    generation = next_generation(pin, now)
    if event is not Event.MOVED:
        origins = tuple(filter(None, (*pin.earlier_origins, pin.origin)))
        pin = replace(pin, fill=Fill(generation=generation, earlier_origins=origins[-_ORIGINS_MAX:]))
    if event is not Event.MOVED and pin.restore_point is not None:
        pin = replace(pin, restore_point=replace(pin.restore_point, is_replaced=True))
    arrivals = pin.arrivals
    if host != pin.host:
        arrivals = [*arrivals, Arrival(host=host, generation=generation)][-_ARRIVALS_MAX:]
        # A conversion ends with its node's copy.
        kept = replace(pin.replication, failing_ts=None, error="") if pin.replication and pin.is_movable else None
        pin = replace(pin, replication=kept)
    pin = replace(advance(pin, event), host=host, ts=generation, began_ts=0)
    return replace(pin, arrivals=arrivals, empty_on=[], oldest_copy=0)


def hand_over(pin: VolumePin, host: str, now: int) -> VolumePin:
    """Give a replicated volume to another node, which also finishes a swap."""
    moved = begin_generation(pin, Event.MOVED, host, now)
    if pin.replication is not None:  # the new node gets an attempt of its own
        moved = replace(moved, replication=replace(pin.replication, error=""))
    return advance(moved, Event.COMMITTED, pin.swap) if pin.swap else moved


def with_replication(pin: VolumePin, replication: Replication | None, now: int) -> VolumePin:
    """Begin a stage of its replication, or end that."""
    moved = begin_generation(pin, Event.MOVED, pin.host, now)
    return replace(moved, replication=replication, oldest_copy=pin.oldest_copy)


def next_generation(pin: VolumePin, now: int) -> int:
    return max(now, pin.generation + 1)
