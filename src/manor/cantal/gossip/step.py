"""Per-call context and timers of the gossip core."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any, TypeAlias

from manor.cantal.gossip.messages import Action, Packet, Send
from manor.cantal.gossip.observations import Observation


@dataclass(slots=True)
class Step:
    """The time and resulting actions of one call. `news` requests an immediate broadcast."""

    now: float
    actions: list[Action] = field(default_factory=list)
    news: bool = False

    def send(self, address: str, packet: Packet) -> None:
        self.actions.append(Send(address, packet))

    def tell(self, action: Action) -> None:
        self.actions.append(action)


@dataclass(slots=True)
class Sender:
    """The sender of the packet being handled."""

    sender: bytes
    address: str
    seen: Observation

    @property
    def is_proven(self) -> bool:
        """Whether the sender has replied to a ping at this address."""
        return self.seen.answered_start == self.seen.start and self.seen.primary == self.address


Timer: TypeAlias = Callable[[Any, Step], None]


class Timers:
    """A timer heap. Timers are never cancelled; callbacks check whether they still apply."""

    __slots__ = ("_heap", "_order")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Timer, Any]] = []
        self._order = count()

    def at(self, moment: float, run: Timer, argument: Any = None) -> None:
        heappush(self._heap, (moment, next(self._order), run, argument))

    @property
    def next_at(self) -> float:
        return self._heap[0][0]

    def delay(self, by_s: float) -> None:
        """Postpone all timers."""
        self._heap = [(moment + by_s, order, run, argument) for moment, order, run, argument in self._heap]

    def run_due(self, turn: Step) -> None:
        heap = self._heap
        while heap[0][0] <= turn.now:
            _, _, run, argument = heappop(heap)
            run(argument, turn)
