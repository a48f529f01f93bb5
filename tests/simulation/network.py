"""Deterministic simulation: a virtual clock, and a network with seeded delay, loss and partitions.

Theory of operation. Everything that will happen is an entry of one heap, ordered by virtual time and then by the
order of its making, so equal seeds give equal histories. Whoever is attached to an address gets what is sent there;
what a message is the network does not know. Nothing here reads a clock or a global random number.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

Address = TypeVar("Address", bound=Any)


@dataclass(slots=True)
class LinkConditions:
    """Delay, loss and duplication of packets."""

    delay_s: tuple[float, float] = (0.001, 0.001)  # uniform between the two, per packet
    loss: float = 0.0  # probability 0..1
    duplication: float = 0.0  # probability 0..1 of a second copy with its own delay


class Clock:
    """A virtual clock, in seconds since the start of the simulation, with its event queue."""

    def __init__(self) -> None:
        self.now = 0.0
        # Plain tuples: with thousands of nodes the heap is where the time goes, and tuples compare in C.
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def at(self, moment: float, run: Callable[[], None]) -> None:
        """Schedule a callback. If its time is in the past, it runs next."""
        heapq.heappush(self._events, (moment if moment > self.now else self.now, next(self._order), run))

    def after(self, delay_s: float, run: Callable[[], None]) -> None:
        self.at(self.now + delay_s, run)

    def run_until(self, moment: float) -> None:
        """Advance the clock, running all events up to and including this time."""
        while self._events and self._events[0][0] <= moment:
            self.now, _, run = heapq.heappop(self._events)
            run()
        self.now = max(self.now, moment)


class Network(Generic[Address]):
    """Delivers messages with seeded delay, loss, duplication, link failures and network partitions."""

    def __init__(self, clock: Clock, rng: random.Random, weather: LinkConditions | None = None) -> None:
        self.clock = clock
        self.rng = rng
        self.weather = weather or LinkConditions()
        self.sent = 0  # packets handed to `send`, delivered or not
        self.delivered = 0
        self._receivers: dict[Address, Callable[[Any, Address], None]] = {}
        self._cuts: set[tuple[Address, Address]] = set()
        self._side: dict[Address, int] = {}

    def attach(self, address: Address, receiver: Callable[[Any, Address], None]) -> None:
        """From now on packets for the address go to `receiver(message, source)`."""
        self._receivers[address] = receiver

    def detach(self, address: Address) -> None:
        """Drop all packets for the address, including those in flight."""
        self._receivers.pop(address, None)

    def cut(self, source: Address, target: Address) -> None:
        """Drop all packets from source to target. The reverse direction is unaffected."""
        self._cuts.add((source, target))

    def mend(self, source: Address, target: Address) -> None:
        self._cuts.discard((source, target))

    def split(self, *sides: Iterable[Address]) -> None:
        """Partition the network into these sides. Unlisted addresses form one more side."""
        self._side = {address: number for number, side in enumerate(sides, 1) for address in side}

    def heal(self) -> None:
        """Remove all link failures and partitions. Link conditions are unchanged."""
        self._side.clear()
        self._cuts.clear()

    def reaches(self, source: Address, target: Address) -> bool:
        """Whether a packet sent now would travel, loss aside."""
        if not self._cuts and not self._side:
            return True
        return (source, target) not in self._cuts and self._side.get(source, 0) == self._side.get(target, 0)

    def send(self, source: Address, target: Address, message: Any) -> None:
        """Send one message. Random number use depends on the link conditions, so a seed reproduces a run only
        under the same conditions."""
        self.sent += 1
        weather = self.weather
        if not self.reaches(source, target):
            return
        if weather.loss and self.rng.random() < weather.loss:
            return
        copies = 2 if weather.duplication and self.rng.random() < weather.duplication else 1
        low, high = weather.delay_s
        for _ in range(copies):
            delay_s = low if low == high else self.rng.uniform(low, high)
            self.clock.after(delay_s, partial(self._deliver, source, target, message))

    def _deliver(self, source: Address, target: Address, message: Any) -> None:
        receiver = self._receivers.get(target)
        if receiver is not None and self.reaches(source, target):
            self.delivered += 1
            receiver(message, source)
