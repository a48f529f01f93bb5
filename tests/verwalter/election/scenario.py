"""Fault scenarios for the election simulation, written by hand or generated from a seed."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

import msgspec

ONE_WAY: Final = "oneway"

SecondsByNode = dict[str, float]


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What happens at one time.

    Attributes:
        cut: two nodes, and optionally ONE_WAY.
        wiped: the restarted nodes lack what was on their disks.
        stall: the process does not run.
        stale: its cantal does not respond.
        blank: its cantal lists nobody.
        full: its disk takes nothing.
        flap: it is cut off and reconnected, each for so long, to the end.
    """

    at: float
    split: tuple[tuple[str, ...], ...] | None = None
    heal: bool = False
    cut: tuple[str, ...] | None = None
    loss: float | None = None
    delay: tuple[float, float] | None = None
    crash: tuple[str, ...] = ()
    restart: tuple[str, ...] = ()
    wiped: bool = False
    clock: SecondsByNode | None = None
    stall: SecondsByNode | None = None
    stale: SecondsByNode | None = None
    blank: SecondsByNode | None = None
    full: SecondsByNode | None = None
    flap: SecondsByNode | None = None

    @property
    def unnoticed(self) -> bool:
        """Whether the event only moves clocks or flaps nodes, which must not disturb the cluster."""
        return self in (Event(at=self.at, clock=self.clock), Event(at=self.at, flap=self.flap))

    def names(self) -> set[str]:
        """Return the nodes that the event names."""
        sides = [name for side in self.split or () for name in side]
        faults = (self.clock, self.stall, self.stale, self.blank, self.full, self.flap)
        single = [name for fault in faults for name in fault or ()]
        return {*sides, *(self.cut or ())[:2], *self.crash, *self.restart, *single}


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    events: tuple[Event, ...] = ()
    minority_allowed: bool = False
    delay: tuple[float, float] = (0.001, 0.02)
    loss: float = 0.0
    duplication: float = 0.0


def storm(
    nodes: int,
    seed: int,
    *,
    minutes: float,
    minority_allowed: bool = False,
    loss_max: float = 0.1,
    every_s: float = 30.0,
) -> Scenario:
    """Generate a scenario of partitions, broken links, crashes, stalls and clock jumps from the seed.

    There is one fault in `every_s` on average, and none in the last two minutes.
    """
    rng = random.Random(f"storm {seed}")
    names = [f"n{number}" for number in range(1, nodes + 1)]
    events: list[Event] = []
    at = 20.0
    end = minutes * 60 - 120.0
    while at < end:
        events.extend(_random_fault(rng, names, at))
        at += rng.uniform(1.0, 2 * every_s)
    # Restarting has no effect on nodes that are already up.
    events.append(Event(at=end, heal=True, restart=tuple(names)))
    low = rng.choice((0.0005, 0.005))
    return Scenario(
        events=tuple(events),
        minority_allowed=minority_allowed,
        delay=(low, low * rng.choice((1.0, 10.0, 40.0))),
        loss=rng.choice((0.0, loss_max / 10, loss_max)),
        duplication=rng.choice((0.0, 0.05)),
    )


def _random_fault(rng: random.Random, names: Sequence[str], at: float) -> list[Event]:
    """Return the events of one random fault, including its end if it has one."""
    node, other = rng.sample(list(names), 2) if len(names) > 1 else (names[0], names[0])
    match rng.choice(
        ("split", "heal", "cut", "crash", "restart", "clock", "stall", "stale", "blank", "full", "bounce")
    ):
        case "split":
            mixed = rng.sample(list(names), len(names))
            middle = rng.randint(1, max(1, len(names) - 1))
            return [Event(at=at, split=(tuple(mixed[:middle]), tuple(mixed[middle:])))]
        case "heal":
            return [Event(at=at, heal=True)]
        case "cut":
            return [Event(at=at, cut=(node, other, *([ONE_WAY] if rng.random() < 0.5 else [])))]
        case "crash":
            return [Event(at=at, crash=(node,))]
        case "restart":
            return [Event(at=at, restart=tuple(names))]
        case "clock":
            return [Event(at=at, clock={node: rng.choice((-3600.0, 3600.0, 30.0))})]
        case "stall":
            return [Event(at=at, stall={node: rng.uniform(0.2, 15.0)})]
        case "stale":
            return [Event(at=at, stale={node: rng.uniform(1.0, 30.0)})]
        case "blank":
            return [Event(at=at, blank={node: rng.uniform(1.0, 30.0)})]
        case "full":
            return [Event(at=at, full={node: rng.uniform(1.0, 30.0)})]
        case _:
            back = at + rng.uniform(0.1, 5.0)
            return [Event(at=at, crash=(node,)), Event(at=back, restart=(node,), wiped=rng.random() < 0.3)]
