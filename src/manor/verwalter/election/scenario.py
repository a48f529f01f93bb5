"""Fault scenarios for the election simulation: generated from a seed, or read from a file like this.

- {at: 30s, split: [[n1, n2], [n3]]}
- {at: 60s, heal: true}
- {at: 70s, cut: [n1, n2, oneway]}
- {at: 80s, loss: 0.1, delay: 1ms..50ms}
- {at: 90s, crash: [n1]}                      # and `restart`; `wiped`: without what was on its disk
- {at: 100s, clock: {n1: +1h}}
- {at: 110s, stall: {n1: 5s}}                 # the process does not run
- {at: 120s, stale: {n1: 20s}}                # its cantal does not answer
- {at: 130s, blank: {n1: 20s}}                # its cantal lists nobody
- {at: 140s, full: {n1: 20s}}                 # its disk takes nothing
- {at: 150s, flap: {n1: 20s}}                 # cut off and back, each for so long, to the end
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Final

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.loader import load_file
from manor.config.units import Check, Duration, Length, Parse, Pattern, Range, parse_duration

ONE_WAY: Final = "oneway"

NodeName = Annotated[str, Pattern(r"n[1-9][0-9]{0,3}", "`n1`, `n2` and so on are the nodes")]


def _parse_jump(text: str) -> float:
    """Parse a clock jump such as `+1h` or `-30s` into seconds."""
    if text[:1] not in "+-" or not text[1:]:
        raise ValueError(f"`{text}` is not a jump of a clock; for example `+1h` or `-30s`")
    return (-1 if text[0] == "-" else 1) * parse_duration(text[1:])


def _parse_range(text: str) -> tuple[float, float]:
    """Parse a range such as `1ms..50ms` into seconds."""
    low, dots, high = text.partition("..")
    if not dots:
        raise ValueError(f"`{text}` is not a range; for example `1ms..50ms`")
    return parse_duration(low), parse_duration(high)


def _is_cut(names: tuple[str, ...]) -> str | None:
    right = len(names) == 2 or (len(names) == 3 and names[2] == ONE_WAY)
    return None if right else "expected two nodes and optionally `oneway`"


OneNode = Annotated[dict[NodeName, Duration], Length(1)]


class Event(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One scenario entry: a time and an event."""

    at: Duration
    split: tuple[tuple[NodeName, ...], ...] | None = None
    heal: bool = False
    cut: Annotated[tuple[str, ...], Check(_is_cut)] | None = None
    loss: Annotated[float, Range(0, 1)] | None = None
    delay: Annotated[tuple[float, float], Parse(_parse_range)] | None = None
    crash: tuple[NodeName, ...] = ()
    restart: tuple[NodeName, ...] = ()
    wiped: bool = False
    clock: Annotated[dict[NodeName, Annotated[float, Parse(_parse_jump)]], Length(1)] | None = None
    stall: OneNode | None = None
    stale: OneNode | None = None
    blank: OneNode | None = None
    full: OneNode | None = None
    flap: OneNode | None = None

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if self == Event(at=self.at):
            yield (), "nothing happens here; expected `split`, `heal`, `crash` or another event"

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


def read_scenario(path: Path, *, minority_allowed: bool = False) -> Scenario:
    """Read a scenario file. Raises ConfigError with the place of every problem."""
    events = load_file(path, tuple[Event, ...], VERWALTER).value
    return Scenario(events=events, minority_allowed=minority_allowed)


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
