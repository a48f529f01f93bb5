"""Random commands and failures against the volume core, the restore plan and retention.

A copy is the tuple of the writes that it has. Each node acts on the last schedule that it has received, and has a clock
of its own. During an operation, schedules get lost, leaders change and nodes fail. To explore more seeds:

    python -m tests.model.volumes.sequences FIRST_SEED COUNT
"""

import itertools
import random
import sys
from collections import Counter
from dataclasses import dataclass, field

from msgspec.structs import replace

from manor.data.backup import history, restore_plan
from manor.data.backup.snapshots import FileBackup
from manor.model.views.volumes import Inventory, VolumeInfo
from manor.model.volumes.coordinator import Coordinator
from manor.model.volumes.merge import merge_operations, merge_pins, record_epoch
from manor.model.volumes.operation import Milestone, Operation, Phase, Progress, Step
from manor.model.volumes.pin import State
from manor.model.volumes.transitions import Event, advance, begin_generation, create, next_generation

KEYS = ("shop/data", "shop/files")
HOUR = 3_600_000
LOST_WRITE = "a write is lost, and no plan said so"
WRONG_DATA = "empty or stale data is served silently"
LAST_COPY = "the last backup of a volume id is deleted unasked"


class Violation(AssertionError):
    def __init__(self, invariant, detail):
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant


@dataclass
class Schedule:
    order: tuple = (1, 0)  # epoch and round
    pins: dict = field(default_factory=dict)
    operations: dict = field(default_factory=dict)


@dataclass
class Node:
    name: str
    skew: int
    condition: str = "up"  # or dead, or cut off
    is_mounted: bool = True
    schedule: Schedule = field(default_factory=Schedule)
    disk: dict = field(default_factory=dict)
    labels: dict = field(default_factory=dict)  # volume -> the generation in which it was swapped in
    progress: dict = field(default_factory=dict)
    sealed: dict = field(default_factory=dict)  # by operation and volume

    def has(self, key):
        return self.is_mounted and key in self.disk


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.nodes = {name: Node(name, self.rng.randint(-HOUR // 4, HOUR // 4)) for name in "abc"}
        self.now, self.leader = 1000 * HOUR, self.nodes["a"]
        self.schedule, self.deleted = Schedule(), {}
        self.numbers, self.counts, self.log = itertools.count(1), Counter(), []
        self.expected = {}  # volume -> the writes that it must have
        self.planned = {}  # those that it has instead if the running restore succeeds
        self.repository = {}  # snapshot -> writes
        self.last_good = {}  # volume id -> its last snapshot of the live copy
        self.down_and_deploy()

    @property
    def pins(self):
        return self.schedule.pins

    @property
    def connected(self):
        return [node for node in self.nodes.values() if node.condition == "up"]

    @property
    def usable(self):
        return [node for node in self.connected if node.is_mounted]

    @property
    def clock(self):
        return self.now + self.leader.skew

    def is_lost(self, key):
        node = self.nodes[self.pins[key].host]
        return node.condition != "up" or not node.has(key)

    # The cluster.

    def coordinator(self):
        return Coordinator(
            operations=self.schedule.operations, pins=self.pins, deleted=self.deleted, now=self.clock,
            epoch=self.schedule.order[0], progress={node.name: node.progress for node in self.connected},
            up_to_date=[node.name for node in self.connected if node.schedule.order == self.schedule.order],
            members=3, is_lost=self.is_lost,
        )  # fmt: skip

    def round(self, lost_share=0.0):
        self.now += 5000
        before = dict(self.pins)
        for key, pin in before.items():
            home = self.nodes[pin.host]
            if home.condition == "up" and home.has(key):
                self.pins[key] = advance(pin, Event.REPORTED)
            if pin.lock and (home.condition != "up" or home.schedule.pins[key].lock):
                self.pins[key] = replace(self.pins[key], lock=replace(pin.lock, stopped=True))
        self.coordinator().advance()
        epoch, number = self.schedule.order
        record_epoch(self.pins, before, epoch)
        self.schedule.order = epoch, number + 1
        for node in self.connected:
            if self.rng.random() >= lost_share:
                node.schedule = Schedule(self.schedule.order, dict(self.pins), dict(self.schedule.operations))
        for node in self.nodes.values():
            if node.condition != "dead":
                self.work(node)
                self.serve(node)

    def elect(self):
        voters = self.rng.sample(self.connected, 2)
        parents = sorted((node.schedule for node in voters), key=lambda schedule: schedule.order, reverse=True)
        pins = merge_pins([parent.pins for parent in parents], self.deleted)
        operations = merge_operations(parent.operations for parent in parents)
        self.leader, self.schedule = voters[0], Schedule((self.schedule.order[0] + 1, 0), pins, operations)

    def work(self, node):
        """As `manor.data.transfer.worker` does."""
        for id, progress in list(node.progress.items()):
            operation = node.schedule.operations.get(id)
            if waiting := [key for key, pin in node.schedule.pins.items() if (pin.swap, pin.host) == (id, node.name)]:
                node.labels |= {key: node.schedule.pins[key].generation for key in waiting if (id, key) in node.sealed}
                node.disk |= {key: node.sealed.pop((id, key)) for key in waiting if (id, key) in node.sealed}
                node.progress[id] = Progress(stage=Milestone.SWAPPED)
            elif operation is None or operation.has_ended:
                del node.progress[id]
            elif operation.phase == Phase.SEALING and progress.stage < Milestone.SEALED and id == self.running:
                for step in (step for step in operation.steps if step.target == node.name):
                    origin = self.nodes[step.source].disk if step.source else self.planned
                    node.sealed[id, step.volume] = origin[step.volume]
                node.progress[id] = Progress(stage=Milestone.SEALED, error="full" * (self.rng.random() < 0.1))
            elif operation.phase == Phase.CLEANING and progress.stage < Milestone.SWAPPED:
                for step in operation.steps:
                    if step.source == node.name and step.volume in operation.swapped:
                        del node.disk[step.volume]
                if any(step.source == node.name for step in operation.steps):
                    node.progress[id] = Progress(stage=Milestone.CLEANED)

    def serve(self, node):
        for key, pin in node.schedule.pins.items():
            is_held = pin.lock or pin.state is State.SWAPPING or (pin.has_existed and not node.has(key))
            if pin.host != node.name or is_held:
                continue
            found = node.disk[key] if node.has(key) else ()
            node.disk[key] = (*found, next(self.numbers))
            if node.condition == "up":
                is_restored = key in self.planned and pin.generation != self.generations[key]
                writes = self.planned if is_restored else self.expected
                if found != writes[key]:
                    raise Violation(WRONG_DATA, f"{key} on {node.name}")
                writes[key] = node.disk[key]
            elif (self.pins[key].generation, self.pins[key].host) == (pin.generation, node.name):
                self.expected[key] = node.disk[key]

    def operate(self, steps):
        self.running = id = str(next(self.numbers))
        self.generations = {step.volume: step.generation for step in steps}
        operation = Operation(reason="a test", steps=steps)
        for name in operation.nodes:
            self.nodes[name].progress[id] = Progress(stage=Milestone.PREPARED)
        self.coordinator().submit(id, operation)
        self.round()
        deadline = self.now + 2 * HOUR
        while not self.schedule.operations[id].has_ended:
            assert self.now < deadline, f"it does not end: {self.schedule.operations[id]}"
            chance = self.rng.random()
            if chance < 0.15:
                self.elect()
            elif chance < 0.2:
                self.kill()
            elif chance < 0.23:
                self.coordinator().cancel(id)
            self.round(lost_share=0.4)
        self.round()
        phase = Phase(self.schedule.operations[id].phase)
        self.counts[phase.name] += 1
        if phase is Phase.DONE:
            self.expected |= self.planned
        self.planned, self.running = {}, None

    # Failures.

    def kill(self, condition="dead"):
        if len(self.usable) == 3:
            self.rng.choice(self.connected).condition = condition
            self.elect()

    def partition(self):
        self.kill("cut off")

    def unmount(self):
        if len(self.usable) == 3:
            self.rng.choice(self.connected).is_mounted = False

    def repair(self):
        for node in self.nodes.values():
            node.condition, node.is_mounted = "up", True

    # Commands.

    def down_and_deploy(self):
        if len(self.usable) < 3:
            return
        for key in KEYS:
            if key in self.pins:
                self.deleted[key] = next_generation(self.pins[key], self.clock)
            for node in self.nodes.values():
                node.disk.pop(key, None)
                node.labels.pop(key, None)
            self.pins[key] = advance(
                create(key, self.rng.choice("abc"), self.clock, self.deleted.get(key, 0)), Event.STORED
            )
            self.expected[key] = ()
        self.round()
        self.round()

    def move(self):
        key, target = self.rng.choice(KEYS), self.rng.choice(self.usable)
        pin = self.pins[key]
        if not self.is_lost(key) and target.name != pin.host:
            self.operate([Step(volume=key, source=pin.host, target=target.name, generation=pin.generation)])

    def promote(self):
        for key, node in itertools.product(KEYS, self.usable):
            if self.is_lost(key) and node.has(key):
                self.pins[key] = begin_generation(self.pins[key], Event.ADOPTED, node.name, self.clock)
                self.expected[key] = node.disk[key]
                self.counts["promoted"] += 1

    def back_up(self):
        for node, key in itertools.product(self.nodes.values(), KEYS):
            pin = node.schedule.pins[key]
            if node.condition != "dead" and pin.host == node.name and node.has(key) and self.rng.random() < 0.8:
                snapshot = self.store("own", key, pin, self.now + node.skew, node.disk[key])
                if pin.generation == self.pins[key].generation:
                    self.last_good[pin.id] = snapshot
                else:
                    self.counts["stale backups"] += 1
                if node.condition == "up":
                    self.expire("own", key, pin)

    def back_up_second_cluster(self):
        pin = create(KEYS[0], "z", 1)
        self.store("second", KEYS[0], pin, self.now, (-1,))
        self.expire("second", KEYS[0], pin)

    def store(self, cluster, key, pin, time, writes):
        snapshot = FileBackup(
            id=f"{next(self.numbers):08}", time=time, volume=key, node=pin.host, cluster=cluster, method="live",
            since=900 * HOUR, restored=pin.restored, volume_id=pin.id, generation=pin.generation,
        )  # fmt: skip
        self.repository[snapshot] = writes
        return snapshot

    def expire(self, cluster, key, pin):
        snapshots = [snapshot for snapshot in self.repository if snapshot.volume == key]
        expired = history.expired(snapshots, cluster, pin, {"last": 1, "daily": 1})
        self.repository = {
            snapshot: writes for snapshot, writes in self.repository.items() if snapshot.id not in expired
        }
        self.counts["expired"] += len(expired)

    def plan(self, **options):
        """If the command refuses, the operator adds the flags that choose the present volume."""
        volumes = {
            key: VolumeInfo(key, pin.host, users=[key], lost=self.is_lost(key)) for key, pin in self.pins.items()
        }
        inventory = Inventory(volumes, {node.name for node in self.usable})
        facts = restore_plan.ClusterFacts(
            id="own", now=self.now, snapshots=list(self.repository), pins=self.pins, inventory=inventory
        )
        for flags in (
            {},
            {"from_cluster": "this", "at": 2**62, "allow_empty": True, "scope": "lost" if options else "all"},
        ):
            try:
                return restore_plan.plan_restore(restore_plan.RestoreRequest(name="shop", **options, **flags), facts)
            except (history.UnclearChoice, restore_plan.NoBackup):
                self.counts["refused"] += 1
        return restore_plan.RestorePlan()

    def restore(self, **options):
        steps = []
        for step in self.plan(**options).steps:
            key, pin = step.volume, self.pins[step.volume]
            if options and not self.is_lost(key):
                raise Violation(LOST_WRITE, f"{key} is intact, but is restored with the lost ones")
            if step.snapshot != self.last_good.get(pin.id, step.snapshot):
                raise Violation(WRONG_DATA, f"{step.snapshot} is not the last backup of the live copy")
            self.planned[key] = self.repository[step.snapshot] if step.snapshot else ()
            steps.append(Step(volume=key, target=step.node, generation=pin.generation, lost=step.replaces == "lost"))
        if steps:
            self.operate(steps)

    def recover(self):
        self.restore(node=self.rng.choice(self.usable).name)

    # The sequence.

    def step(self):
        (command,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        self.log.append(command.__name__)
        self.now += HOUR
        command(self)
        self.round()
        self.round()
        for key, pin in self.pins.items():
            home = self.nodes[pin.host]
            if home.sealed.get((pin.swap, key), home.disk.get(key)) != self.expected[key]:
                raise Violation(LOST_WRITE, f"{key} on {pin.host}")
            is_refused = home.labels.get(key, pin.oldest_copy) < pin.oldest_copy
            if home in self.usable and (is_refused or pin.lock or pin.state is State.SWAPPING):
                raise Violation(LOST_WRITE, f"{key} stays out of use: {pin}")
        if missing := set(self.last_good.values()) - self.repository.keys():
            raise Violation(LAST_COPY, str(missing))


WEIGHTS = {
    World.kill: 1, World.partition: 3, World.unmount: 1, World.repair: 4, World.elect: 1, World.down_and_deploy: 1,
    World.move: 3, World.promote: 1, World.back_up: 8, World.back_up_second_cluster: 1, World.restore: 3,
    World.recover: 4,
}  # fmt: skip


def play_sequence(seed, commands=40):
    """Raises Violation, with the commands so far as a note."""
    world = World(seed)
    try:
        for _ in range(commands):
            world.step()
    except Violation as violation:
        violation.add_note(f"seed {seed}: " + "; ".join(world.log))
        raise
    return world.counts


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    print(sum(map(play_sequence, range(first, first + count)), Counter()))
