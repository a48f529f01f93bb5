"""Follow the listening ports of containers. No event announces one, so this polls, less often as a container ages."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from manor.host.lithos_files.state import Record
from manor.lithos.network.listeners import read_ports
from manor.model.network.expected_ports import ListeningPorts

_STARTING_INTERVAL_MAX_S: Final = 2.0
_READY_INTERVAL_MIN_S: Final = 1.0


class Sighting(NamedTuple):
    record: Record
    ports: ListeningPorts
    next_at: float


class PortTracker:
    """`sightings` has the latest result for each instance name. It is replaced whole, so any thread may read it."""

    def __init__(self) -> None:
        self.sightings: dict[str, Sighting] = {}

    def is_due(self, now: float) -> bool:
        return any(sighting.next_at <= now for sighting in self.sightings.values())

    def scan(self, records: Iterable[Record], held_back: Collection[str], now: float) -> bool:
        """Read the ports that are due, and return whether any have changed. Blocking."""
        sightings = {}
        has_changed = False
        for record in records:
            previous = self.sightings.get(record.name)
            if previous is not None and previous.record == record and now < previous.next_at:
                sightings[record.name] = previous
                continue
            ports = read_ports(record)
            has_changed |= ports != (previous.ports if previous else ListeningPorts())
            interval_s = _interval_s(record, now, is_held_back=record.name in held_back)
            sightings[record.name] = Sighting(record, ports, now + interval_s)
        self.sightings = sightings
        return has_changed


def _interval_s(record: Record, now: float, *, is_held_back: bool) -> float:
    if record.ready_at is None or is_held_back:
        return min(_STARTING_INTERVAL_MAX_S, (now - record.process_started_at) / 30)
    return max(_READY_INTERVAL_MIN_S, (now - record.ready_at) / 2)
