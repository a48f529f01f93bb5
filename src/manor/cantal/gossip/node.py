"""State shared by the parts of the gossip core: identity, member table, observations and timers."""

from __future__ import annotations

import random
from dataclasses import dataclass

from manor.cantal.gossip import settings as bounds
from manor.cantal.gossip.members import Members
from manor.cantal.gossip.messages import STATE_MASK, Record, Report, State, rank_of
from manor.cantal.gossip.observations import Observation, ReceivedReport
from manor.cantal.gossip.settings import GossipSettings
from manor.cantal.gossip.step import Timers

ALIVE = int(State.ALIVE)


@dataclass(slots=True)
class Counts:
    """Event counters since startup."""

    foreign_cluster: int = 0
    repeated: int = 0
    refused: int = 0  # implausible incarnations, or a full table
    duplicate_id: int = 0
    suspicions_raised: int = 0
    deaths_declared: int = 0
    accused: int = 0
    late: int = 0  # ticks delayed by a process pause


class Node:
    """One node's mutable gossip state."""

    def __init__(
        self,
        record: Record,
        cluster: str,
        *,
        now: float,
        wall_ms: int,
        rng: random.Random,
        numbers: GossipSettings,
        members: Members,
        sealed: bool = False,
    ) -> None:
        self.record = record
        self.cluster = cluster
        self.sealed = sealed
        self.start = record.incarnation  # of this process; the record's may rise
        self.members = members
        self.observations: dict[bytes, Observation] = {}
        self.hearsay: dict[bytes, ReceivedReport] = {}
        self.bad_links: dict[bytes, Observation] = {}  # members reached through others only, not long ago
        self.report = Report()
        self.health = 0  # Lifeguard's local health multiplier for timeouts; 0 is healthy
        self.counts = Counts()
        self.numbers = numbers
        self.rng = rng
        self.timers = Timers()
        self.set_clock(now, wall_ms)

    @property
    def own_rank(self) -> int:
        return rank_of(self.record.incarnation, State.ALIVE)

    def set_clock(self, now: float, wall_ms: int) -> None:
        """Update the wall clock offset."""
        self._wall_minus_now_ms = wall_ms - int(now * 1000)

    def feel_worse(self) -> None:
        self.health = min(self.health + 1, bounds.HEALTH_MAX)

    def feel_better(self) -> None:
        self.health = max(self.health - 1, 0)

    def observe(self, member: bytes) -> Observation | None:
        """Get or create a member's observation; None if the table is full."""
        seen = self.observations.get(member)
        if seen is None:
            if len(self.observations) >= bounds.MEMBERS_MAX:
                self.counts.refused += 1
                return None
            seen = self.observations[member] = Observation()
        return seen

    def state(self, member: bytes) -> int | None:
        slot = self.members.slot(member)
        return self.members.ranks[slot] & STATE_MASK if slot is not None else None

    def is_available(self, member: bytes) -> bool:
        return self.state(member) in (State.ALIVE, State.SUSPECT)

    def is_proven(self, member: bytes | None, address: str) -> bool:
        """Return whether the member's address is verified, by a ping reply or by the cluster key."""
        seen = self.observations.get(member) if member is not None else None
        return self.sealed or (seen is not None and seen.primary == address)

    def address_of(self, member: bytes) -> str | None:
        """Where it answered last, else the first address it gives; None for strangers."""
        seen = self.observations.get(member)
        if seen is not None and seen.primary is not None:
            return seen.primary
        slot = self.members.slot(member)
        if slot is None:
            return None
        record: Record = self.members.records[slot]
        return record.addresses[0] if record.addresses else None

    def member_at(self, address: str) -> bytes | None:
        """The available member that answered at this address."""
        for member, seen in self.observations.items():
            if seen.primary == address and self.is_available(member):
                return member
        return None

    def random_alive(self, count: int, *, without: bytes | None = None) -> list[bytes]:
        """Pick up to `count` distinct live members at random."""
        members, random_ = self.members, self.rng.random
        ring, ranks, ids = members.ring, members.ranks, members.directory.ids
        size, alive = len(ring), members.counts[State.ALIVE]
        found: list[bytes] = []
        if alive > 2 * count:  # a few draws will do
            for _ in range(4 * count):
                slot = ring[int(random_() * size)]
                member = ids[slot]
                if ranks[slot] & STATE_MASK == ALIVE and member != without and member not in found:
                    found.append(member)
                    if len(found) == count:
                        return found
        if alive:
            start = int(random_() * size)
            for step in range(size):
                slot = ring[(start + step) % size]
                member = ids[slot]
                if ranks[slot] & STATE_MASK == ALIVE and member != without and member not in found:
                    found.append(member)
                    if len(found) == count:
                        break
        return found

    def believes(self, incarnation: int, now: float) -> bool:
        """Reject incarnations far in the future, which could never be overridden. They start as Unix time in ms."""
        return incarnation <= self._wall_minus_now_ms + now * 1000 + bounds.INCARNATION_AHEAD_MS_MAX

    def retransmissions(self) -> int:
        return self.numbers.retransmissions(len(self.members))
