"""The catalogue of faults, and the seeded list of them that a run follows and saves."""

import random
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from tests.chaos import faults, operators
from tests.chaos.nodes import DAEMONS
from tests.chaos.testbed import INSTANCES
from tests.wrong_clock import MONTH_S

CONFIG_FILES = ("verwalter/scheduler/v1/roles.yaml", "lithos/sandboxes/site.yaml")
KILLED_SHARE = 0.3
LENGTH = 60  # faults in an episode


class Kind(NamedTuple):
    inject: Callable
    weight: float
    seconds: tuple = (0, 0)  # most are short; those above 15 s let a node be declared dead
    targets: tuple = (None,)
    kill_within_s: float = 0  # about as long as its command takes


UNPLANNED = [
    Kind(faults.kill_daemon, 14, (1, 3), DAEMONS),
    Kind(faults.pause_daemon, 12, (1, 25), DAEMONS),
    Kind(faults.restart_daemon, 8, (1, 3), DAEMONS),
    Kind(faults.kill_container, 12, (1, 3), tuple(INSTANCES)),
    Kind(faults.hang_program, 2, (2, 5)),
    Kind(faults.leak_memory, 2, (5, 7)),
    Kind(faults.exit_at_once, 3, (2, 10)),
    Kind(faults.power_loss, 4, (1, 30)),
    Kind(faults.power_loss_twice, 1.5, (0.5, 5)),
    Kind(faults.power_loss_all, 1, (1, 3)),
    Kind(faults.full_disk, 4, (3, 20)),
    Kind(faults.read_only_disk, 2, (3, 20)),
    Kind(faults.memory_pressure, 2, (5, 8)),
    Kind(faults.clock_jump, 4, (8, 40), (30, -30, 7200, -7200, MONTH_S, -MONTH_S)),
    Kind(faults.partition, 6, (2, 35)),
    Kind(faults.three_way_partition, 3, (2, 25)),
    Kind(faults.one_way_link, 6, (2, 30), ("first", "second", "mute", "deaf")),
    Kind(faults.packet_loss, 4, (2, 15), (5, 10, 20)),
    Kind(faults.delay, 4, (2, 15), (20, 100, 300)),
]
PLANNED = [
    Kind(operators.deploy, 2, kill_within_s=6),
    Kind(operators.deploy_compose, 2, kill_within_s=4),
    Kind(operators.deploy_broken, 1, kill_within_s=6),
    Kind(operators.deploy_twice, 0.7, targets=("good", "broken"), kill_within_s=6),
    Kind(operators.roll_back, 1, kill_within_s=4),
    Kind(operators.scale, 2, (2, 10), ("site 1", "site 5", "counter 1", "counter 6"), 0.7),
    Kind(operators.drain, 2, (3, 15), kill_within_s=0.7),
    Kind(operators.upgrade, 0.4, kill_within_s=25),
    Kind(operators.set_up_bad_config, 0.7, targets=CONFIG_FILES, kill_within_s=3),
    Kind(operators.edit_bad_config, 2, (2, 12), CONFIG_FILES),
]
KINDS = {kind.inject.__name__: kind for kind in UNPLANNED + PLANNED}
# In operators' episodes. The commands that replace containers or daemons have the most ways to go wrong.
OPERATORS_FACTORS = {operators.deploy: 3.5, operators.deploy_compose: 2, operators.upgrade: 8, operators.roll_back: 1.5}


class Fault(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    kind: str
    node: str
    seconds: float = 0.0
    target: str | int | None = None
    kill_after: float | None = None

    def __post_init__(self):
        if self.kind not in KINDS:
            raise ValueError(f"unknown fault `{self.kind}`; known are {', '.join(KINDS)}")

    def __str__(self):
        more = [self.seconds and f"for {self.seconds} s", self.kill_after and f"killed after {self.kill_after} s"]
        return " ".join(str(word) for word in (self.kind, self.node, self.target, *more) if word)


class Episode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Faults that start in this order, `at_once` at a time. Then the cluster recovers and is checked."""

    at_once: int
    faults: list[Fault]

    @property
    def is_planned(self):
        return all(KINDS[fault.kind] in PLANNED for fault in self.faults)


def generate(seed, length=LENGTH):
    """Yield episodes without end. Three of four are operators'; in two of those nothing fails, so no request may."""
    rng = random.Random(seed)
    while True:
        yield _episode_of_faults(rng, length)
        yield _episode_of_operators(rng, max(4, length // 5), faults_per_command=0)
        yield _episode_of_operators(rng, max(4, length // 5), faults_per_command=2)
        yield _episode_of_operators(rng, max(4, length // 5), faults_per_command=0)


def _episode_of_faults(rng, count):
    chosen = _choose(rng, UNPLANNED + PLANNED, count)
    # Long commands start in the first half, so that other faults hit them.
    chosen.sort(key=lambda kind: rng.random() / (2 if kind.kill_within_s > 3 else 1))
    return Episode(rng.choice((2, 3, 3, 3)), [_draw(rng, kind) for kind in chosen])


def _episode_of_operators(rng, count, *, faults_per_command):
    """Commands are spread evenly, because a third deployment or a second setup at one time would be skipped."""
    weights = [kind.weight * OPERATORS_FACTORS.get(kind.inject, 1) for kind in PLANNED]
    commands = rng.choices(PLANNED, weights, k=count)
    chosen = [kind for command in commands for kind in (command, *_choose(rng, UNPLANNED, faults_per_command))]
    return Episode(rng.choice((2, 2, 3)), [_draw(rng, kind) for kind in chosen])


def _choose(rng, kinds, count):
    return rng.choices(kinds, [kind.weight for kind in kinds], k=count)


def _draw(rng, kind):
    low, high = kind.seconds
    is_killed = kind.kill_within_s and rng.random() < KILLED_SHARE
    return Fault(
        kind=kind.inject.__name__,
        node=f"node{rng.randint(1, 3)}",
        seconds=round(low + (high - low) * rng.random() ** 3, 1),
        target=rng.choice(kind.targets),
        kill_after=round(rng.uniform(0.2, kind.kill_within_s), 1) if is_killed else None,
    )


def save(path, episodes):
    path.write_bytes(msgspec.yaml.encode(episodes))


def load(path):
    return msgspec.yaml.decode(path.read_bytes(), type=list[Episode])
