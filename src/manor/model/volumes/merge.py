"""Choose among the records that the schedules of several leaders have of one volume or operation."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from manor.model.volumes.operation import Operation, Phase
from manor.model.volumes.pin import State, VolumePin

_AHEAD_MAX_MS: Final = 5_000


def merge_pins(tables: Iterable[Mapping[str, VolumePin]], deleted: Mapping[str, int]) -> dict[str, VolumePin]:
    """Merge the pins of several schedules.

    `tables` are newest first. `deleted` has the generation in which a volume was deleted.
    """
    candidates: dict[str, list[VolumePin]] = {}
    for table in tables:
        for key, pin in table.items():
            if pin.generation >= deleted.get(key, 0):
                candidates.setdefault(key, []).append(pin)
    return {key: _latest(pins) for key, pins in sorted(candidates.items())}


def _latest(pins: Sequence[VolumePin]) -> VolumePin:
    """Return the pin that wins.

    If two leaders have each begun a generation, the later leader's counts, and is raised above the other.
    """
    pins = [pin for pin in pins if pin.state is not State.CHOSEN] or pins
    last_epoch = max(pin.epoch for pin in pins)
    # A pin stored by 1.0.0 or earlier may have no epoch.
    current = [pin for pin in pins if pin.epoch in (0, last_epoch)]
    winner = max(current, key=lambda pin: (pin.generation, pin.has_existed, not pin.swap, pin.host))
    # An earlier leader may have seen this swap finish. If so, its pin is kept, with the winner's epoch.
    if winner.swap:
        swapped = (pin for pin in pins if pin.epoch and pin.generation == winner.generation and not pin.swap)
        winner = replace(next(swapped, winner), epoch=winner.epoch)
    outvoted = max((pin.generation for pin in pins if pin.host != winner.host), default=-1)
    return winner if outvoted < winner.generation else replace(winner, ts=outvoted + 1)


def merge_operations(tables: Iterable[Mapping[str, Operation]]) -> dict[str, Operation]:
    """Merge the operations of several schedules.

    A decision that has taken effect stands. Until then, the later leader's record counts.
    """

    def rank(operation: Operation) -> tuple[int, ...]:
        settled = operation.phase if operation.phase >= Phase.FAILED else 0
        return settled, len(operation.swapped), operation.epoch, operation.phase

    merged: dict[str, Operation] = {}
    for table in tables:
        for id, operation in table.items():
            merged[id] = max(merged.get(id, operation), operation, key=rank)
    return dict(sorted(merged.items()))


def cap_start_times(pins: dict[str, VolumePin], now: int) -> None:
    """Set each generation's start to `now` if it is in the future, as a leader with a fast clock leaves it."""
    for key, pin in pins.items():
        if pin.began_at > now + _AHEAD_MAX_MS:
            pins[key] = replace(pin, began_ts=now)


def record_epoch(pins: dict[str, VolumePin], before: Mapping[str, VolumePin], epoch: int) -> None:
    """Mark the generations that a round has begun with its leader's epoch."""
    for key, pin in pins.items():
        if key not in before or before[key].generation != pin.generation:
            pins[key] = replace(pin, epoch=max(epoch, pin.epoch))
