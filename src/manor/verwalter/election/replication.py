"""Schedule replication as a state machine without I/O.

Every election packet carries a schedule's stamp: a leader's Ping that of its own schedule (none before its first
round), any other packet that of the last known one. Followers download what their leader announces. A new leader waits
for its peers' stamps, downloads unknown schedules, and uses all as parents of its first round. If it later sees a
schedule that is not an ancestor of its own, as when a network partition heals, that becomes a late parent of the next
round.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from manor.model.schedule import KEPT, Envelope, ScheduleCache, Stamp, in_order, is_leftover, true_parents
from manor.verwalter.election.messages import NodeId

ANSWERS_WITHIN_S: Final = 1.6  # three pings; slower peers are not awaited
PARENTS_WITHIN_S: Final = 10.0  # a schedule fetched later may still become a late parent
JOIN_AFTER_S: Final = 1.0  # a download that takes longer is joined by one from another holder
RETRY_S: Final = (0.1, 0.3)  # a holder that failed is left alone that long
SPREAD_S: Final = 0.5  # avoids a thundering herd on the leader in large clusters
SPREAD_ABOVE_NODES: Final = 50
LATE_PARENTS_MAX: Final = 8  # in one round
LATE_TRIES: Final = 3
HOLDERS_MAX: Final = 32  # remembered for one hash; more would not make it easier to get
UNMERGED_TOLD: Final = 5  # pongs that name a schedule its leader did not descend from: one may get lost
UNMERGED_MAX: Final = 8
HASHES_MAX: Final = 64  # distinct schedules fetched by one new leader


@dataclass(frozen=True, slots=True)
class Fetch:
    """Request the schedule from `source`, then call `fetched` or `failed`."""

    hash: str
    source: NodeId


@dataclass(frozen=True, slots=True)
class Adopt:
    """This schedule is in force now: write it if it is new here, and render it."""

    envelope: Envelope
    is_new: bool


@dataclass(frozen=True, slots=True)
class ParentsReady:
    """The leader may run its rounds. `missing` could not be fetched, `left_out` were ancestors or leftovers."""

    parents: tuple[Envelope, ...]
    left_out: tuple[str, ...]
    missing: tuple[tuple[str, tuple[NodeId, ...]], ...]


Action = Fetch | Adopt | ParentsReady


@dataclass(slots=True)
class _Wanted:
    """One schedule that is not here yet."""

    hash: str
    holders: list[NodeId]
    not_before: float  # of the next request
    running: dict[NodeId, float] = field(default_factory=dict)  # source -> request time
    resting: dict[NodeId, float] = field(default_factory=dict)  # source that failed -> until
    failures: int = 0


@dataclass(frozen=True, slots=True)
class Unstable:
    pass


@dataclass(frozen=True, slots=True)
class Prefetching:
    since: float
    expected: frozenset[NodeId]  # peers that should answer a ping
    heard: set[NodeId] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class StableLeader:
    pass


@dataclass(frozen=True, slots=True)
class Replicating:
    leader: NodeId
    target: Stamp | None = None


State = Unstable | Prefetching | StableLeader | Replicating


class Replicator:
    """The replication state of one node. Perform the returned actions, and call `tick` at `wake_at`."""

    def __init__(
        self,
        own_id: NodeId,
        rng: random.Random,
        last_known: Envelope | None = None,
    ) -> None:
        self.own_id = own_id
        self.last_known = last_known
        self.stable: Envelope | None = None
        self.owned: Envelope | None = None  # issued by this node in its present leadership
        self.state: State = Unstable()
        self.shelf = ScheduleCache()
        self.nodes = 1  # size of the cluster, for the spread of downloads
        self._rng = rng
        self._wanted: dict[str, _Wanted] = {}
        self._collected: dict[str, Envelope] = {}
        self._late: dict[str, Envelope] = {}
        self._tried: set[str] = set()  # foreign hashes that had their chance in this leadership
        self._unmerged: deque[list[Stamp]] = deque(maxlen=UNMERGED_MAX)
        self._own_hashes: deque[tuple[str, int]] = deque(maxlen=KEPT)
        if last_known is not None:
            self.shelf.put(last_known)

    # Events.

    def leads(self, expected: Iterable[NodeId], now: float) -> list[Action]:
        """Start collecting the schedules of the responsive peers, `expected`, after winning an election."""
        self._forget()
        self.state = Prefetching(now, frozenset(expected))
        return self.tick(now)

    def follows(self, leader: NodeId, now: float) -> list[Action]:
        if isinstance(self.state, Replicating) and self.state.leader == leader:
            return []
        self._forget()
        self.state = Replicating(leader)
        return []

    def lost(self) -> None:
        """Enter the state without a leader."""
        if not isinstance(self.state, Unstable):
            self._forget()
            self.state = Unstable()

    def announced(self, leader: NodeId, stamp: Stamp | None, now: float) -> list[Action]:
        """Handle the leader's ping: adopt or fetch the schedule that `stamp` names."""
        state = self.state
        if not isinstance(state, Replicating) or state.leader != leader:
            return []
        if stamp is None or (state.target is not None and state.target.key == stamp.key):
            return self.tick(now)
        if self.last_known is not None and stamp.key in self.last_known.ancestors:
            return self.tick(now)  # a reordered ping: never return to an ancestor
        self.state = Replicating(leader, stamp)
        self._wanted.clear()
        if self.stable is not None and self.stable.key == stamp.key:
            return []
        if self.last_known is not None and self.last_known.key == stamp.key:
            self.stable = self.last_known
            return [Adopt(self.last_known, is_new=False)]
        self.stable = None
        spread_s = self._rng.uniform(0.0, SPREAD_S) if self.nodes > SPREAD_ABOVE_NODES else 0.0
        self._wanted[stamp.hash] = _Wanted(stamp.hash, [leader], now + spread_s)
        return self.tick(now)

    def ponged(self, peer: NodeId, stamp: Stamp | None, now: float) -> list[Action]:
        """Handle a peer's pong: fetch the schedule that `stamp` names, if it is needed."""
        state = self.state
        if isinstance(state, Prefetching):
            state.heard.add(peer)
            if stamp is not None and self._is_foreign(stamp):
                self._want(stamp.hash, peer, now)
        elif isinstance(state, StableLeader) and stamp is not None and self._is_late_parent(stamp):
            self._want(stamp.hash, peer, now)
        elif isinstance(state, Replicating) and stamp is not None and stamp.hash in self._wanted:
            self._add_holder(self._wanted[stamp.hash], peer)
        else:
            return []
        return self.tick(now)

    def fetched(self, envelope: Envelope, source: NodeId, now: float) -> list[Action]:
        """Handle a verified download: a follower adopts it, and a leader keeps it as a parent."""
        wanted = self._wanted.get(envelope.hash)
        if wanted is None:
            return []
        if isinstance(self.state, Replicating):
            if envelope.origin != self.state.leader or self.state.target != envelope.stamp:
                return self.failed(envelope.hash, source, now)
            del self._wanted[envelope.hash]
            self._note_unmerged(envelope)
            self._become_known(envelope)
            self.stable = envelope
            return [Adopt(envelope, is_new=True)]
        del self._wanted[envelope.hash]
        self.shelf.put(envelope)
        if isinstance(self.state, StableLeader):
            self._tried.add(envelope.hash)
            self._late[envelope.hash] = envelope
        else:
            self._collected[envelope.hash] = envelope
        return self.tick(now)

    def relayed(self, envelope: Envelope) -> list[Action]:
        """Adopt a schedule that a peer has in force.

        It is taken only if nothing is lost, since only a leader can merge.
        """
        known, state = self.last_known, self.state
        if not self.lacks_schedule or (known is not None and known.key not in (envelope.key, *envelope.ancestors)):
            return []
        if isinstance(state, Replicating):  # a download under way may be older; the next ping says what is current
            self.state = Replicating(state.leader)
            self._wanted.clear()
        self._become_known(envelope)
        return [Adopt(envelope, is_new=known is None or known.key != envelope.key)]

    def failed(self, hash: str, source: NodeId, now: float, holders: Iterable[NodeId] = ()) -> list[Action]:
        """Handle a failed download. `holders` are alternative sources named by the queried node."""
        wanted = self._wanted.get(hash)
        if wanted is None or wanted.running.pop(source, None) is None:
            return []
        wanted.failures += 1
        wanted.resting[source] = now + self._rng.uniform(*RETRY_S)
        for holder in holders:
            self._add_holder(wanted, holder)
        if isinstance(self.state, StableLeader) and wanted.failures >= LATE_TRIES:
            self._tried.add(hash)
            del self._wanted[hash]
        return self.tick(now)

    def published(self, envelope: Envelope) -> list[Action]:
        """Adopt the schedule of this leader's round, unless it equals the last one."""
        assert isinstance(self.state, StableLeader), "only a stable leader publishes"
        if self.owned is not None and self.owned.hash == envelope.hash:
            return []
        self.owned = self.stable = envelope
        self._own_hashes.append((envelope.hash, envelope.timestamp))
        is_new = self.last_known != envelope
        self._become_known(envelope)
        return [Adopt(envelope, is_new)]

    def tick(self, now: float) -> list[Action]:
        """Return the requests that are due, and end prefetching when it is over."""
        actions: list[Action] = []
        for wanted in self._wanted.values():
            actions.extend(self._ask(wanted, now))
        if isinstance(self.state, Prefetching):
            actions.extend(self._end_prefetching(self.state, now))
        return actions

    # Queries.

    @property
    def wake_at(self) -> float:
        state = self.state
        if not self._wanted and not isinstance(state, Prefetching):  # nearly always
            return float("inf")
        moments = [self._next_request(wanted) for wanted in self._wanted.values()]
        if isinstance(state, Prefetching):
            moments.append(self._end_of_phase(state))
        return min(moments, default=float("inf"))

    @property
    def lacks_schedule(self) -> bool:
        """Whether this node neither leads nor has its leader's schedule."""
        return self.stable is None and isinstance(self.state, Unstable | Replicating)

    @property
    def stamp(self) -> Stamp | None:
        """The replication state that this node advertises in its packets."""
        if isinstance(self.state, Prefetching | StableLeader):
            return None if self.owned is None else self.owned.stamp
        return None if self.last_known is None else self.last_known.stamp

    def next_pong_stamp(self) -> Stamp | None:
        """Return the stamp for the next pong, normally `stamp`.

        A schedule that was replaced by one of other descent is named a few more times, so that the leader learns of it
        despite packet loss.
        """
        while self._unmerged:
            if self._unmerged[0]:
                return self._unmerged[0].pop()
            self._unmerged.popleft()
        return self.stamp

    @property
    def schedule_status(self) -> str:
        match self.state:
            case StableLeader():
                return "ok"
            case Prefetching():
                return "fetching"
            case Replicating(target=None):
                return "waiting"
            case Replicating(target=Stamp(key=key)):
                return "ok" if self.stable is not None and self.stable.key == key else "fetching"
        return "unstable"

    def take_late_parents(self) -> tuple[Envelope, ...]:
        """Remove and return up to LATE_PARENTS_MAX late parents, for the next round."""
        chosen = in_order(None, self._late.values())[:LATE_PARENTS_MAX]
        for envelope in chosen:
            del self._late[envelope.hash]
        return chosen

    @property
    def has_late_parents(self) -> bool:
        return bool(self._late)

    # Inside.

    def _forget(self) -> None:
        self.stable = self.owned = None
        self._wanted.clear()
        self._collected.clear()
        self._late.clear()
        self._tried.clear()
        self._own_hashes.clear()

    def _note_unmerged(self, newer: Envelope) -> None:
        old = self.last_known
        if old is not None and old.key != newer.key and old.key not in newer.ancestors:
            self._unmerged.append([old.stamp] * UNMERGED_TOLD)

    def _become_known(self, envelope: Envelope) -> None:
        self.last_known = envelope
        self.shelf.put(envelope)

    def _is_foreign(self, stamp: Stamp) -> bool:
        own = self.last_known
        return own is None or (stamp.key != own.key and stamp.key not in own.ancestors)

    def _is_late_parent(self, stamp: Stamp) -> bool:
        if not self._is_foreign(stamp):  # fast path: true for nearly every pong
            return False
        if stamp.hash in self._tried or stamp.hash in self._late or stamp.hash in dict(self._own_hashes):
            return False
        return not is_leftover(stamp.timestamp, self.last_known)

    def _want(self, hash: str, holder: NodeId, now: float) -> None:
        if hash in self._collected:
            return
        cached = self.shelf.get(hash)
        if cached is not None:
            if isinstance(self.state, Prefetching):
                self._collected[hash] = cached
            else:
                self._tried.add(hash)
                self._late[hash] = cached
            return
        if hash in self._wanted:
            self._add_holder(self._wanted[hash], holder)
        elif len(self._wanted) < HASHES_MAX:
            self._wanted[hash] = _Wanted(hash, [holder], now)

    def _add_holder(self, wanted: _Wanted, holder: NodeId) -> None:
        if holder not in wanted.holders and holder != self.own_id and len(wanted.holders) < HOLDERS_MAX:
            wanted.holders.append(holder)

    def _ask(self, wanted: _Wanted, now: float) -> list[Action]:
        """Hedge requests: send a second one after a second without a response, and never more than two."""
        if now < self._next_request(wanted):
            return []
        free = [holder for holder in self._holders_to_ask(wanted) if wanted.resting.get(holder, 0.0) <= now]
        if not free:
            return []
        source = self._rng.choice(free)
        wanted.running[source] = now
        return [Fetch(wanted.hash, source)]

    def _holders_to_ask(self, wanted: _Wanted) -> list[NodeId]:
        """Return the holders that may be sent a request.

        A follower fetches from its leader (the first holder), and from others only after the second failure.
        """
        only_leader = isinstance(self.state, Replicating) and wanted.failures < 2
        holders = wanted.holders[:1] if only_leader else wanted.holders
        return [holder for holder in holders if holder not in wanted.running]

    def _next_request(self, wanted: _Wanted) -> float:
        holders = self._holders_to_ask(wanted)
        if not holders or len(wanted.running) >= 2:
            return float("inf")
        rested = min(wanted.resting.get(holder, 0.0) for holder in holders)
        joined = min(wanted.running.values()) + JOIN_AFTER_S if wanted.running else 0.0
        return max(wanted.not_before, rested, joined)

    def _end_of_phase(self, state: Prefetching) -> float:
        if self._wanted:
            return state.since + PARENTS_WITHIN_S
        return state.since + (0.0 if state.expected <= state.heard else ANSWERS_WITHIN_S)

    def _end_prefetching(self, state: Prefetching, now: float) -> list[Action]:
        if now < self._end_of_phase(state):
            return []
        parents, left_out = true_parents(self.last_known, self._collected.values())
        missing = tuple((wanted.hash, tuple(wanted.holders)) for wanted in self._wanted.values())
        self._tried.update(self._collected, self._wanted)
        self._wanted.clear()
        self.state = StableLeader()
        return [ParentsReady(parents, tuple(envelope.hash for envelope in left_out), missing)]
