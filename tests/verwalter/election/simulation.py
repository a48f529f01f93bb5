"""Deterministic simulation of the election, with virtual time and seeded partitions, crashes, stalls and clock jumps.

A `Machine` gives the real `Node` its clock, disk and network. cantal's peer list lags by a few seconds, as gossip does.
The scheduler is a toy: a schedule is a set of facts, and a round unites its parents' and sometimes adds one, so a
missing fact reveals a lost parent. `World` plays a scenario, and `invariants.py` checks every step.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.model.schedule import Envelope, ancestors_of, hash_of, in_order
from manor.verwalter.election.leader_election import Leader
from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.messages import NodeId
from manor.verwalter.election.node import Node
from manor.verwalter.election.replication import Fetch
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Identity, Settings
from manor.verwalter.storage import ElectionState, StorageError
from tests.simulation.network import Clock, LinkConditions, Network
from tests.verwalter.election.invariants import InvariantChecker, Problem
from tests.verwalter.election.scenario import ONE_WAY, Event, Scenario

CANTAL_AGREES_AFTER_S: Final = 10.0  # gossip calls a silent member dead within about this time
POLL_EVERY_S: Final = 1.0
STALE_FELT_S: Final = 6.0  # a view is lost up to a poll after cantal returned; then followers wait for their time-out
START_WITHIN_S: Final = 1.0  # the nodes of a cluster are switched on within this time
WALL_AT_START_MS: Final = 1_773_479_702_000
ROUND_EVERY_S: Final = 5.0
NEW_FACT_SHARE: Final = 0.2  # of rounds
DOWNLOAD_S: Final = 0.05
DOWNLOAD_TIMEOUT_S: Final = 3.0
PORT: Final = VERWALTER_PORT


class NoSuchNode(ManorError):
    """A scenario names a node that the simulated cluster does not have."""

    exit_status = 2


def node_id(name: str) -> NodeId:
    """Return the id of a node name such as `n1`. Ids are hexadecimal and sort as the numbers do."""
    return f"{int(name[1:]):08x}"


@dataclass(frozen=True, slots=True)
class _Sight:
    """Reachability between nodes from a given time on."""

    since: float
    down: frozenset[NodeId]
    side: dict[NodeId, int]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. It passed if there are no problems."""

    nodes: int
    seed: int
    minutes: float
    problems: tuple[Problem, ...]
    transcript: tuple[str, ...]
    settled_s: tuple[float, ...]  # convergence time of each component after each fault
    leader_changes: int
    packets: int


class Machine:
    """The clock, disk, network and faults of one node. Implements `node.NodeEnvironment` and `node.Disk`."""

    def __init__(self, id: NodeId, world: World, rng: random.Random) -> None:
        self.id = id
        self.world = world
        self.up = False
        self.life = 0  # counts restarts, so that timers of a former life do nothing
        self.wall_offset_s = 0.0
        self.stalled_until = self.stale_until = self.blank_until = self.full_until = 0.0
        self.election_file = ElectionState()
        self.schedule_file: Envelope | None = None
        self.node: Node
        self._rng = rng
        self._identity = Identity(id, id, id, "simulated", id, PORT)
        self._parents: tuple[Envelope, ...] = ()
        self._leadership = 0
        self._waiting: deque[tuple[bytes, NodeId]] = deque()
        self._wakes_at = float("inf")
        self._answer: list[ListedPeer] = []
        self._answer_of: _Sight | None = None

    def start(self) -> None:
        self.life += 1
        self.up = True
        self._waiting.clear()
        self._wakes_at = float("inf")
        self.node = Node(self._identity, self.world.settings, self, self, self._rng, Errors())
        self.node.may_schedule = True
        self.world.network.attach(self.id, self._receive)
        self._poll(self.life)
        self._stepped()

    def crash(self) -> None:
        self.up = False
        self.life += 1
        self._leadership += 1
        self.world.network.detach(self.id)

    @property
    def leads(self) -> bool:
        return self.up and isinstance(self.node.election.state, Leader)

    # node.NodeEnvironment

    def now(self) -> float:
        return self.world.clock.now

    def wall_ms(self) -> int:
        return WALL_AT_START_MS + int(1000 * (self.world.clock.now + self.wall_offset_s))

    def send(self, address: str, packet: bytes) -> None:
        self.world.watch.sent(self, packet)
        self.world.network.send(self.id, address, packet)

    def fetch(self, order: Fetch, address: str) -> None:
        self.world.download(self, order)

    def changed(self) -> None:
        pass  # timers are set after each step

    def adopted(self, envelope: Envelope) -> None:
        self.world.watch.adopted(self, envelope)

    def leadership_begins(self, parents: tuple[Envelope, ...]) -> None:
        self.world.watch.parents_ready(self, parents)
        self._parents = parents
        self._leadership += 1
        leadership = self._leadership
        self.world.clock.after(0.0, lambda: self._round(leadership))

    def leadership_ends(self) -> None:
        self._leadership += 1

    # node.Disk

    def read_election(self) -> tuple[ElectionState, str | None]:
        return self.election_file, None

    def write_election(self, state: ElectionState) -> None:
        self._find_room()
        self.world.watch.persisted(self, state.epoch)
        self.election_file = state

    def read_schedule(self) -> tuple[Envelope | None, str | None]:
        return self.schedule_file, None

    def write_schedule(self, envelope: Envelope) -> None:
        self._find_room()
        self.schedule_file = envelope

    def _find_room(self) -> None:
        if self.now() < self.full_until:
            raise StorageError(f"{self.id}: No space left on device")

    # Inputs to the node.

    def _receive(self, packet: bytes, source: NodeId) -> None:
        if self.now() < self.stalled_until:
            self._waiting.append((packet, source))
            return
        self.node.receive(packet, source)
        self._stepped()

    def wake_from_stall(self) -> None:
        """Resume after a stall. The operating system may deliver timers and queued packets in either order."""
        if not self.up or self.now() < self.stalled_until:
            return
        if self._rng.random() < 0.5:
            self.node.tick()
        while self._waiting:
            self._receive(*self._waiting.popleft())
        self.node.tick()
        self._stepped()

    def fetched(self, envelope: Envelope, source: NodeId) -> None:
        self.node.fetched(envelope, source)
        self._stepped()

    def fetch_failed(self, order: Fetch) -> None:
        self.node.fetch_failed(order, "nobody answered")
        self._stepped()

    def _poll(self, life: int) -> None:
        """Poll cantal every second, unless a fault prevents it."""
        if life != self.life:
            return
        if self.now() >= max(self.stalled_until, self.stale_until):
            self.node.learn([] if self.now() < self.blank_until else self._ask_cantal())
        self.world.clock.after(POLL_EVERY_S, lambda: self._poll(life))

    def _ask_cantal(self) -> list[ListedPeer]:
        sight = self.world.sight_at(self.now() - CANTAL_AGREES_AFTER_S)
        if sight is not self._answer_of:
            own_side = sight.side.get(self.id, 0)
            self._answer_of = sight
            self._answer = [
                ListedPeer(
                    id, id, id, id, "alive" if id not in sight.down and sight.side.get(id, 0) == own_side else "dead"
                )
                for id in self.world.machines
                if id != self.id
            ]
        return self._answer

    def _round(self, leadership: int) -> None:
        """Publish the union of the parents, sometimes with a new fact, and repeat while this leadership lasts."""
        if leadership != self._leadership:
            return
        if self.now() >= self.stalled_until:
            own, late = self.node.transport.owned, self.node.transport.take_late_parents()
            parents = in_order(own, late) if own is not None else in_order(None, (*self._parents, *late))
            facts = {fact for parent in parents for fact in parent.data["facts"]}
            if not facts or self._rng.random() < NEW_FACT_SHARE:
                facts.add(self.world.new_fact(self.id))
            self.publish(facts, parents)
        self.world.clock.after(ROUND_EVERY_S, lambda: self._round(leadership))

    def publish(self, facts: set[str], parents: Iterable[Envelope]) -> None:
        data = {"facts": sorted(facts)}
        envelope = Envelope(
            hash=hash_of(data),
            timestamp=WALL_AT_START_MS + int(1000 * self.now()),
            origin=self.id,
            epoch=self.node.election.epoch,
            ancestors=ancestors_of(parents),
            data=data,
        )
        self.node.published(envelope)
        self._stepped()

    def _stepped(self) -> None:
        """Check the invariants and set the node's timer.

        If it fires too early, because a ping moved the deadline, it is set again.
        """
        self.world.watch.stepped(self)
        wake_at = self.node.wake_at()
        if wake_at < self._wakes_at:
            self._wakes_at = wake_at
            life = self.life
            self.world.clock.at(wake_at, lambda: self._wake(life, wake_at))

    def _wake(self, life: int, planned: float) -> None:
        if life != self.life or planned != self._wakes_at:
            return
        self._wakes_at = float("inf")
        if self.now() < self.stalled_until:
            return  # `wake_from_stall` follows
        if self.now() >= self.node.wake_at():
            self.node.tick()
        self._stepped()


class World:
    """All nodes, the network between them, and the events of a scenario."""

    def __init__(self, nodes: int, seed: int, scenario: Scenario) -> None:
        rng = random.Random(seed)
        self.scenario = scenario
        self.settings = Settings(allow_minority_cluster=scenario.minority_allowed)
        self.clock = Clock()
        weather = LinkConditions(delay_s=scenario.delay, loss=scenario.loss, duplication=scenario.duplication)
        self.network: Network[NodeId] = Network(self.clock, random.Random(rng.random()), weather)
        self.down: set[NodeId] = set()
        self.sides: dict[NodeId, int] = {}
        self.cuts: set[tuple[NodeId, NodeId]] = set()
        self.busy_until = 0.0  # stalls and stale views last until then
        self.flapping: set[NodeId] = set()
        self._facts = 0
        self._sights = [_Sight(float("-inf"), frozenset(), {})]
        ids = [node_id(f"n{number}") for number in range(1, nodes + 1)]
        self.machines = {id: Machine(id, self, random.Random(rng.random())) for id in ids}
        self.watch = InvariantChecker(self)
        for machine in self.machines.values():
            self.clock.at(rng.uniform(0.0, START_WITHIN_S), machine.start)
        for event in scenario.events:
            self.clock.at(event.at, lambda event=event: self._happen(event))  # type: ignore[misc]

    def run(self, seconds: float) -> None:
        self.clock.after(self.watch.sample_every_s, self._sample)
        self.clock.run_until(seconds)
        self.watch.finish()

    def living(self) -> Iterator[Machine]:
        return (machine for machine in self.machines.values() if machine.up)

    def leaders(self) -> list[Machine]:
        return [machine for machine in self.living() if machine.leads]

    def reach_each_other(self, one: NodeId, other: NodeId) -> bool:
        return self.network.reaches(one, other) and self.network.reaches(other, one)

    def sight_at(self, moment: float) -> _Sight:
        return next(sight for sight in reversed(self._sights) if sight.since <= moment)

    def download(self, asker: Machine, order: Fetch) -> None:
        """Simulate a download, which packet loss does not affect: it arrives, or fails after a timeout."""
        holder, life = self.machines[order.source], asker.life

        def arrive() -> None:
            found = holder.node.transport.shelf.get(order.hash) if holder.up else None
            if found is None or not self.reach_each_other(asker.id, holder.id):
                self.clock.after(DOWNLOAD_TIMEOUT_S, fail)
            elif life == asker.life:
                asker.fetched(found, order.source)

        def fail() -> None:
            if life == asker.life:
                asker.fetch_failed(order)

        self.clock.after(DOWNLOAD_S, arrive)

    def new_fact(self, node: NodeId) -> str:
        self._facts += 1
        return f"{self._facts}:{node}"

    def _sample(self) -> None:
        self.watch.sample()
        self.clock.after(self.watch.sample_every_s, self._sample)

    def _happen(self, event: Event) -> None:
        self.watch.event(event)
        if event.split is not None:
            named = [tuple(map(node_id, side)) for side in event.split]
            self.sides = {id: number for number, side in enumerate(named, 1) for id in side}
            self.network.split(*named)
        if event.heal:
            self.sides = {}
            self.cuts.clear()
            self.network.heal()
        if event.cut is not None:
            source, target = map(node_id, event.cut[:2])
            for pair in ((source, target),) if ONE_WAY in event.cut else ((source, target), (target, source)):
                self.cuts.add(pair)
                self.network.cut(*pair)
        if event.loss is not None:
            self.network.weather.loss = event.loss
        if event.delay is not None:
            self.network.weather.delay_s = event.delay
        for name in event.crash:
            self.down.add(node_id(name))
            self.machines[node_id(name)].crash()
            self.watch.crashed(self.machines[node_id(name)])
        for name in event.restart:
            self._restart(self.machines[node_id(name)], wiped=event.wiped)
        for name, by_s in (event.clock or {}).items():
            self.machines[node_id(name)].wall_offset_s += by_s
        for name, for_s in (event.stall or {}).items():
            machine = self.machines[node_id(name)]
            machine.stalled_until = self.clock.now + for_s
            self._busy(for_s)
            self.clock.after(for_s, machine.wake_from_stall)
        for name, for_s in (event.stale or {}).items():
            self.machines[node_id(name)].stale_until = self.clock.now + for_s
            self._busy(for_s + STALE_FELT_S)
        for name, for_s in (event.blank or {}).items():
            self.machines[node_id(name)].blank_until = self.clock.now + for_s
        for name, for_s in (event.full or {}).items():
            self.machines[node_id(name)].full_until = self.clock.now + for_s
            self._busy(for_s)
        for name, every_s in (event.flap or {}).items():
            self.flapping.add(node_id(name))
            self._flap(node_id(name), every_s, off=True)
        self._sights.append(_Sight(self.clock.now, frozenset(self.down), dict(self.sides)))

    def _restart(self, machine: Machine, *, wiped: bool) -> None:
        if machine.up:
            return
        if wiped:
            machine.election_file, machine.schedule_file = ElectionState(), None
            self.watch.forgot(machine)
        self.down.discard(machine.id)
        machine.start()

    def _flap(self, node: NodeId, every_s: float, *, off: bool) -> None:
        """Repeatedly isolate and reconnect one node."""
        for other in self.machines:
            if other != node:
                for pair in ((node, other), (other, node)):
                    (self.network.cut if off else self.network.mend)(*pair)
        self.clock.after(every_s, lambda: self._flap(node, every_s, off=not off))

    def _busy(self, for_s: float) -> None:
        self.busy_until = max(self.busy_until, self.clock.now + for_s)


def run(nodes: int, seed: int, scenario: Scenario | None = None, minutes: float = 10.0) -> Outcome:
    """Simulate a cluster for some virtual minutes. Without a scenario there are no faults."""
    scenario = scenario or Scenario()
    for name in sorted({name for event in scenario.events for name in event.names()}):
        if int(name[1:]) > nodes:
            raise NoSuchNode(f"`{name}` of the scenario is none of the {nodes} nodes; n1 to n{nodes} are")
    world = World(nodes, seed, scenario)
    world.run(minutes * 60)
    watch = world.watch
    return Outcome(
        nodes=nodes,
        seed=seed,
        minutes=minutes,
        problems=tuple(watch.problems),
        transcript=tuple(watch.transcript),
        settled_s=tuple(watch.settled_s),
        leader_changes=watch.leader_changes,
        packets=world.network.sent,
    )
