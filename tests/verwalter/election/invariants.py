"""Safety and liveness invariants that every simulated election must satisfy. Violations carry these labels:

I1       epochs never decrease, and a vote is on disk before it is sent
I2       a node votes for one candidate per epoch
I3, I4   a leader has won a majority of the nodes it knows, and steps down without one
I5, I6   a connected cluster converges on one leader, and so does each partition that may have one
I7       two leaders that can reach each other do not coexist
I8-I10   a healthy leader stays, despite packet loss and flapping nodes
I11      no partition's schedule is lost when the network heals
I12      the packet rate is bounded
I14      no node returns to an ancestor of its schedule
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from manor.model.schedule import Envelope
from manor.verwalter.election.leader_election import Follower, Leader, needed_votes
from manor.verwalter.election.messages import NodeId, Vote, decode
from manor.verwalter.election.node import Node
from manor.verwalter.storage import ElectionState
from tests.simulation.network import Clock, Network
from tests.verwalter.election.scenario import Event, Scenario

TRANSCRIPT_LINES: Final = 2_000  # only the tail is needed to explain a failure
SETTLE_LIMIT_S: Final = 60.0  # in all seeds; 20 s in 99 of 100 is judged over many runs
TWO_LEADERS_LIMIT_S: Final = 5.0
CUT_FELT_S: Final = 3.0  # a node that missed pings in a partition may start an election after it
LOSS_WITH_LIVENESS: Final = 0.1
FACTS_SETTLED_AFTER_S: Final = 60.0  # an election, downloads that are tried again, some rounds
MINORITY_SEEN_AFTER_S: Final = 30.0 + 10.0 + 5.0  # silence, cantal's agreement, a poll and a message time-out


class Machine(Protocol):
    """The checker's view of a simulated machine."""

    id: NodeId
    node: Node
    life: int
    stalled_until: float
    election_file: ElectionState
    schedule_file: Envelope | None


class World(Protocol):
    """The checker's view of the simulation."""

    clock: Clock
    network: Network[NodeId]
    scenario: Scenario
    sides: dict[NodeId, int]
    cuts: set[tuple[NodeId, NodeId]]
    flapping: set[NodeId]
    busy_until: float

    @property
    def machines(self) -> Mapping[NodeId, Machine]: ...
    def living(self) -> Iterator[Machine]: ...
    def leaders(self) -> Sequence[Machine]: ...
    def reach_each_other(self, one: NodeId, other: NodeId) -> bool: ...


@dataclass(frozen=True, slots=True)
class Problem:
    invariant: str
    at_s: float
    text: str

    def __str__(self) -> str:
        return f"{self.invariant} at {self.at_s:.3f} s: {self.text}"


@dataclass(slots=True)
class _Settling:
    """One component of the network, waiting for one leader whom all follow."""

    since: float
    begins_at: float = 0.0  # when it may lead at all, if that is later
    settled_at: float | None = None
    complained: bool = False


class InvariantChecker:
    """Checks every step of every node, and collects violations and a transcript."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.problems: list[Problem] = []
        self.transcript: list[str] = []
        self.settled_s: list[float] = []
        self.leader_changes = 0
        self.sample_every_s = 0.5 if len(world.machines) <= 20 else 1.0
        self._epochs: dict[tuple[NodeId, int], int] = {}
        self._targets: dict[tuple[NodeId, int], NodeId] = {}
        # votes, including those of nodes that later lost their disk
        self._given: set[tuple[NodeId, int, NodeId]] = set()
        self._leads: dict[NodeId, int] = {}  # id -> life, for current leaders
        self._pings: dict[NodeId, tuple[float, int, int]] = {}  # leader -> since, first epoch, beats
        self._pairs: dict[tuple[NodeId, NodeId], float] = {}
        self._settling: dict[frozenset[NodeId], _Settling] = {}
        self._disturbed_at = 0.0
        self._calm_leader: NodeId | None = None
        self._calm_changes: list[float] = []
        self._lasting: dict[NodeId, set[str]] = {}  # facts each node had when it was last disturbed
        self._stable: dict[NodeId, Envelope] = {}
        self._last_ping: dict[NodeId, bytes] = {}

    # Events from the nodes and the simulation.

    def event(self, event: Event) -> None:
        self._write(str(event))
        if not event.unnoticed:
            self._disturb()

    def forgot(self, node: Machine) -> None:
        """Drop the records of a node that lost its `election.json`: its earlier votes no longer bind it."""
        for key in [key for key in self._targets if key[0] == node.id]:
            del self._targets[key]
        self._lasting.pop(node.id, None)
        self._stable.pop(node.id, None)

    def crashed(self, node: Machine) -> None:
        """Reset a crashed node's expected schedule to the one on its disk.

        Writes that failed on a full disk are lost, but earlier promises still apply.
        """
        written = node.schedule_file
        if written is None:
            self._lasting.pop(node.id, None)
            self._stable.pop(node.id, None)
        else:
            self._lasting[node.id] = set(written.data["facts"])
            self._stable[node.id] = written

    def persisted(self, node: Machine, epoch: int) -> None:
        if epoch < node.election_file.epoch:
            self._complain("I1", f"{node.id} writes epoch {epoch} over {node.election_file.epoch}")

    def sent(self, node: Machine, packet: bytes) -> None:
        """Record a ping or vote that is sent to one peer. A ping is the same bytes for all of them."""
        if b"dPing" in packet:
            if packet is not self._last_ping.get(node.id):
                self._last_ping[node.id] = packet
                since, epoch, beats = self._pings.get(node.id, (self.world.clock.now, node.node.election.epoch, 0))
                self._pings[node.id] = (since, epoch, beats + 1)
        elif b"dVote" in packet:
            message = decode(packet, None).message
            assert isinstance(message, Vote)
            self._voted(node, message.epoch, message.target)

    def _voted(self, node: Machine, epoch: int, target: NodeId) -> None:
        written = node.election_file
        if (written.epoch, written.voted_for) != (epoch, target):
            self._complain("I1", f"{node.id} votes for {target} in {epoch} with {written} on disk")
        self._given.add((node.id, epoch, target))
        earlier = self._targets.setdefault((node.id, epoch), target)
        if earlier != target:
            self._complain("I2", f"{node.id} votes in epoch {epoch} for {earlier} and for {target}")

    def adopted(self, node: Machine, envelope: Envelope) -> None:
        before = self._stable.get(node.id)
        if before is not None and envelope.key in before.ancestors:
            self._complain("I14", f"{node.id} goes back from {before.hash[:6]} to its ancestor {envelope.hash[:6]}")
        self._stable[node.id] = envelope
        if envelope.origin == node.id:  # announced at once: one more ping is allowed
            since, epoch, beats = self._pings.get(node.id, (self.world.clock.now, node.node.election.epoch, 0))
            self._pings[node.id] = (since, epoch, beats - 1)

    def stepped(self, node: Machine) -> None:
        """Check a node's epoch and leadership after each of its steps."""
        election = node.node.election
        key = (node.id, node.life)
        if election.epoch < self._epochs.get(key, 0):
            self._complain("I1", f"{node.id} goes back from epoch {self._epochs[key]} to {election.epoch}")
        self._epochs[key] = election.epoch
        leads = isinstance(election.state, Leader)
        if leads and self._leads.get(node.id) != node.life:
            self._leads[node.id] = node.life
            self._begins_to_lead(node)
        elif not leads and self._leads.pop(node.id, None) == node.life:
            self._write(f"{node.id} leads no more: {election.changes[-1].reason}, epoch {election.epoch}")
            self._check_pings(node)

    def sample(self) -> None:
        """Run the slow checks; called every half second or second."""
        now = self.world.clock.now
        if now <= self.world.busy_until:
            self._disturb()
        self._check_quorums()
        self._check_pairs(now)
        self._check_components(now)

    def parents_ready(self, node: Machine, parents: tuple[Envelope, ...]) -> None:
        hashes = ", ".join(parent.hash[:6] for parent in parents) or "none"
        self._write(f"{node.id} begins rounds with parents {hashes}")

    def finish(self) -> None:
        self._check_facts()
        for node in self.world.leaders():
            self._check_pings(node)
        self._note_settled()

    # The checks.

    def _begins_to_lead(self, node: Machine) -> None:
        now, view = self.world.clock.now, node.node.view()
        self._write(f"{node.id} leads in epoch {node.node.election.epoch}: {node.node.election.changes[-1].reason}")
        self._pings[node.id] = (now, node.node.election.epoch, 1)
        if view.minority_allowed or not view.peers:
            return
        epoch = node.node.election.epoch
        voters = 1 + sum((peer, epoch, node.id) in self._given for peer in view.peers)
        if voters < needed_votes(1 + len(view.peers)):
            self._complain("I3", f"{node.id} leads epoch {epoch} with {voters} votes of {1 + len(view.peers)} nodes")

    def _check_quorums(self) -> None:
        now = self.world.clock.now
        for node in self.world.leaders():
            state, view, times = node.node.election.state, node.node.view(), node.node.election.times
            assert isinstance(state, Leader)
            limit_s = times.quorum_lost + 2 * times.heartbeat
            if view.minority_allowed or now < node.stalled_until + 0.1:
                continue
            answering = 1 + sum(at >= now - limit_s for peer, at in state.pongs.items() if peer in view.peers)
            if now - state.since > limit_s and answering < view.needed:
                self._complain("I4", f"{node.id} leads with {answering} of {view.needed} needed answers")

    def _check_pairs(self, now: float) -> None:
        # A new machine whose cantal lists no peers yet cannot know that it is not alone.
        leaders = [node for node in self.world.leaders() if now >= node.stalled_until and node.node.membership.known]
        present: set[tuple[NodeId, NodeId]] = set()
        for index, leader in enumerate(leaders):
            for other in leaders[index + 1 :]:
                if self.world.reach_each_other(leader.id, other.id):
                    present.add((leader.id, other.id))
        self._pairs = {pair: self._pairs.get(pair, now) for pair in present}
        for (leader_id, other_id), since in self._pairs.items():
            if now - since > TWO_LEADERS_LIMIT_S and self.world.network.weather.loss <= LOSS_WITH_LIVENESS:
                self._complain("I7", f"{leader_id} and {other_id} both lead since {since:.1f} s")

    def _check_components(self, now: float) -> None:
        if self.world.cuts or now <= self.world.busy_until:
            return
        for component in self._components():
            settling = self._settling.setdefault(component, _Settling(self._disturbed_at))
            self._check_component(component, settling, now)

    def _check_component(self, component: frozenset[NodeId], settling: _Settling, now: float) -> None:
        world = self.world
        may_lead = len(component) >= needed_votes(len(world.machines))
        waited_s = now - settling.since
        if not may_lead and world.scenario.minority_allowed:
            may_lead = True
            settling.begins_at = settling.since + MINORITY_SEEN_AFTER_S
            waited_s -= MINORITY_SEEN_AFTER_S
        leaders = [id for id in component if isinstance(world.machines[id].node.election.state, Leader)]
        if not may_lead:
            if leaders and waited_s > SETTLE_LIMIT_S:
                self._complain("I6", f"{leaders[0]} leads a minority of {len(component)}")
            return
        agreed = self._agreed(component, leaders)
        if agreed and settling.settled_at is None:
            settling.settled_at = max(now, settling.since)
        if agreed and len(component) > len(world.machines) // 2 and now - self._disturbed_at > CUT_FELT_S:
            self._check_stability(leaders[0], now)
        limit_s, loss = SETTLE_LIMIT_S, world.network.weather.loss
        late = settling.settled_at is None and waited_s > limit_s
        if late and loss <= LOSS_WITH_LIVENESS and not settling.complained:
            settling.complained = True
            states = ", ".join(self._describe(world.machines[id]) for id in sorted(component)[:10])
            self._complain("I5", f"no agreement {waited_s:.0f} s after the last disturbance: {states}")

    def _check_stability(self, leader: NodeId, now: float) -> None:
        """Check that the leader is stable.

        It may change once in ten minutes, but not without packet loss, nor because of a flapping node.
        """
        if self._calm_leader is not None and self._calm_leader != leader:
            self.leader_changes += 1
            loss, nodes = self.world.network.weather.loss, len(self.world.machines)
            self._calm_changes = [at for at in self._calm_changes if now - at < 600.0] + [now]
            claimed = loss <= (0.2 if nodes >= 5 else 0.05)
            if claimed and len(self._calm_changes) > (1 if loss else 0):
                self._complain("I8", f"leader {self._calm_leader} replaced by {leader} in calm weather")
        self._calm_leader = leader

    def _check_pings(self, node: Machine) -> None:
        since, first_epoch, beats = self._pings.pop(node.id, (self.world.clock.now, node.node.election.epoch, 0))
        taken_over = node.node.election.epoch - first_epoch
        allowed = 2 * (self.world.clock.now - since) + taken_over + 3
        if beats > allowed:
            self._complain("I12", f"{node.id} pinged {beats} times in {self.world.clock.now - since:.1f} s")

    def _check_facts(self) -> None:
        """Check that, after convergence, the leader's schedule has every fact that any live node's schedule had."""
        world = self.world
        leaders = world.leaders()
        calm_s = world.clock.now - self._disturbed_at
        if len(leaders) != 1 or world.sides or world.cuts or world.flapping or calm_s < FACTS_SETTLED_AFTER_S:
            return
        owned = leaders[0].node.transport.owned
        if owned is None:
            return
        known = set(owned.data["facts"])
        for node in world.living():
            schedule = node.node.transport.last_known
            lost = set(schedule.data["facts"]) - known if schedule is not None else set()
            lost |= self._lasting.get(node.id, set()) - known
            if lost:
                self._complain("I11", f"{leaders[0].id} does not know what {node.id} knew: {sorted(lost)[:5]}")

    # Small things.

    def _components(self) -> Iterator[frozenset[NodeId]]:
        """Group the live nodes by their side of the partition, leaving out flapping ones."""
        by_side: dict[int, set[NodeId]] = {}
        for node in self.world.living():
            if node.id not in self.world.flapping:
                by_side.setdefault(self.world.sides.get(node.id, 0), set()).add(node.id)
        return (frozenset(ids) for ids in by_side.values())

    def _agreed(self, component: frozenset[NodeId], leaders: list[NodeId]) -> bool:
        if len(leaders) != 1:
            return False
        epoch = self.world.machines[leaders[0]].node.election.epoch
        for id in component:
            election = self.world.machines[id].node.election
            state = election.state
            if id != leaders[0] and not (
                isinstance(state, Follower) and state.leader == leaders[0] and election.epoch == epoch
            ):
                return False
        return True

    def _disturb(self) -> None:
        self._note_settled()
        self._settling.clear()
        for node in self.world.living():
            schedule = node.node.transport.last_known
            if schedule is not None:
                self._lasting[node.id] = set(schedule.data["facts"])
        self._disturbed_at = self.world.clock.now
        self._calm_leader = None
        self._calm_changes = []

    def _note_settled(self) -> None:
        for settling in self._settling.values():
            if settling.settled_at is not None:
                begins_at = max(settling.since, settling.begins_at)
                self.settled_s.append(max(0.0, settling.settled_at - begins_at))

    def _complain(self, invariant: str, text: str) -> None:
        problem = Problem(invariant, self.world.clock.now, text)
        self._write(f"PROBLEM {problem}")
        if len(self.problems) < 100:
            self.problems.append(problem)

    def _write(self, line: str) -> None:
        self.transcript.append(f"{self.world.clock.now:10.3f} {line}")
        if len(self.transcript) > 2 * TRANSCRIPT_LINES:
            del self.transcript[:TRANSCRIPT_LINES]

    def _describe(self, node: Machine) -> str:
        return f"{node.id} {type(node.node.election.state).__name__} {node.node.election.epoch}"
