"""The gossip state machine: takes packets and time, returns actions. It has no I/O, clock or global randomness.

Every second a few members are pinged (`failure_detector.py`). One that does not reply is probed indirectly through
three others and, if that fails too, becomes *suspect*. Each node that learns of the suspicion starts a timer, which
independent confirmations shorten; when it expires the member is *dead* (`suspicion.py`). A member refutes a suspicion
by raising its incarnation number. Every packet sent to a suspect tells it so (`your_rank`).

Updates are piggybacked on all packets and also sent to three members immediately (`broadcast.py`), so a failure is
known everywhere within a few network delays. Digest comparison and full syncs repair lost updates (`anti_entropy.py`).

`members` is the eventually consistent cluster view, and `observations` what this node saw directly. A single broken
link never makes a member dead; it is reported as an asymmetric link.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec

from manor.cantal.gossip import settings as bounds
from manor.cantal.gossip.anti_entropy import AntiEntropy
from manor.cantal.gossip.broadcast import Broadcaster
from manor.cantal.gossip.failure_detector import FailureDetector
from manor.cantal.gossip.join import Joiner
from manor.cantal.gossip.members import Directory, Members
from manor.cantal.gossip.messages import (
    Action,
    Digest,
    DigestDiff,
    IndirectPong,
    Leave,
    Nack,
    News,
    Packet,
    Ping,
    PingReq,
    Pong,
    Record,
    SyncPage,
    SyncRequest,
)
from manor.cantal.gossip.node import Counts, Node
from manor.cantal.gossip.observations import Observation, ReceivedReport
from manor.cantal.gossip.settings import GossipSettings
from manor.cantal.gossip.step import Sender, Step
from manor.cantal.gossip.suspicion import Link, MemberStates

Handler = Callable[[Any, Sender, Step], None]


class Gossip:
    """One node's gossip state. `now` is in seconds on a monotonic clock.

    Perform the returned actions in order; call `tick` at `wake_at`, which every call may change.
    """

    def __init__(
        self,
        record: Record,
        cluster: str,
        *,
        now: float,
        wall_ms: int,
        rng: random.Random,
        numbers: GossipSettings = bounds.DEFAULTS,
        members: Members | None = None,
        sealed: bool = False,
    ) -> None:
        """
        Args:
            record: ourselves; its incarnation also numbers this process, so it grows from start to start.
            wall_ms: the time of day at `now`.
            members: a table to begin with.
            sealed: whoever sends us something has our key.
        """
        self.left = False
        self.scan_age_ms = 0  # included in this node's reports
        table = members if members is not None else Members(Directory())
        node = self._node = Node(
            record, cluster, now=now, wall_ms=wall_ms, rng=rng, numbers=numbers, members=table, sealed=sealed
        )
        self._broadcaster = Broadcaster(node, now)
        self._states = MemberStates(node, self._broadcaster)
        self._probing = FailureDetector(node, self._broadcaster, self._states)
        self._exchange = AntiEntropy(node, self._broadcaster, self._states, now)
        self._joining = Joiner(node, self._probing)
        self._states.on_larger_cluster = self._exchange.start_pull
        self._exchange.on_stranger = self._probing.try_once
        self._probing.on_answer = self._answered
        self._handlers: Mapping[type, Handler] = {
            Ping: self._probing.on_ping,
            Pong: self._probing.on_pong,
            PingReq: self._probing.on_ping_req,
            IndirectPong: self._probing.on_indirect_pong,
            Nack: self._probing.on_nack,
            SyncRequest: self._exchange.on_sync_request,
            SyncPage: self._exchange.on_sync_page,
            Digest: self._exchange.on_digest,
            DigestDiff: self._exchange.on_digest_diff,
            Leave: self._states.on_leave,
            News: lambda body, visit, turn: None,  # it has only the common fields
        }
        self._refresh_report(now)
        timers = node.timers
        timers.at(now + numbers.probe_interval * rng.random(), self._round)
        timers.at(now + self._digest_pause(), self._compare)
        timers.at(now + numbers.dead_probe_interval * (0.5 + rng.random()), self._try_gone)
        timers.at(now + numbers.seed_retry, self._retry_stored)
        timers.at(now + bounds.UPKEEP_EVERY_S, self._upkeep)

    # --- inputs from the transport --------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float:
        """When `tick` is due."""
        return self._node.timers.next_at

    def receive(self, packet: Packet, source: str, now: float) -> list[Action]:
        """Handle a packet received from `source`."""
        node, turn = self._node, Step(now)
        if self.left:
            return turn.actions
        if packet.cluster != node.cluster:
            node.counts.foreign_cluster += 1
            return turn.actions
        if packet.sender == node.record.id:
            self._joining.meet_own_id(packet, source, turn)
            return turn.actions
        seen = node.observe(packet.sender)
        if seen is None:
            return turn.actions
        if not seen.accepts(packet.start, packet.counter):
            if packet.start >= seen.start or not self._probing.is_answer(packet.body, packet.sender, source):
                node.counts.repeated += 1
                if packet.start < seen.start:  # a repeated packet, or a machine whose clock was set back: ask it
                    self._probing.try_once(source, packet.sender, turn)
                return turn.actions
            seen.begin_anew(packet.start, packet.counter)
        visit = Sender(packet.sender, source, seen)
        if packet.your_rank is not None:
            self._states.defend(packet.your_rank, turn)
        wanted = self._states.hear_updates(packet.updates, turn) if packet.updates else None
        for entry in packet.records:
            self._states.hear_entry(entry, packet.sender, turn)
        self._handlers[type(packet.body)](packet.body, visit, turn)
        if packet.wanted:
            self._exchange.once_proven(visit, turn, partial(self._broadcaster.give_records, packet.wanted, visit))
        if wanted:
            self._broadcaster.ask_records(wanted, visit, turn)
        if turn.news:
            self._broadcaster.spread(turn)
        return turn.actions

    def tick(self, now: float) -> list[Action]:
        """Run the timers that are due.

        A tick more than a round late means that this process was paused, not that its peers failed. Timers are then
        postponed by the length of the pause, so that queued packets are read first. They are not reset, or a node that
        pauses often would never detect a failure.
        """
        node, turn = self._node, Step(now)
        if self.left:
            return turn.actions
        stood_s = now - node.timers.next_at
        if stood_s > node.numbers.probe_interval:
            node.counts.late += 1
            node.timers.delay(stood_s + bounds.HEAR_FIRST_S)
            self._probing.delay(stood_s + bounds.HEAR_FIRST_S)
            self._states.delay(stood_s + bounds.HEAR_FIRST_S)
            return turn.actions
        node.timers.run_due(turn)
        return self._finished(turn)

    def join(self, address: str, now: float) -> list[Action]:
        """Contact a seed address. Results in `HostAnswered`, or `HostSilent` after the last retry."""
        turn = Step(now)
        if not self.left:
            self._joining.join(address, turn)
        return turn.actions

    def restore(self, records: Iterable[Record], addresses: Iterable[str], now: float) -> None:
        """Load the members and addresses saved before a restart."""
        self._joining.restore(records, addresses, now)

    def set_clock(self, now: float, wall_ms: int) -> None:
        """Update the wall clock, which bounds plausible incarnation numbers."""
        self._node.set_clock(now, wall_ms)

    def leave(self, now: float) -> list[Action]:
        """Announce a graceful leave and stop sending."""
        turn = Step(now)
        for member in self._node.random_alive(bounds.LEAVE_TO):
            self._broadcaster.send(member, Leave(self._node.record.incarnation), 16, turn)
        self.left = True
        return turn.actions

    def remove(self, member: bytes, now: float) -> list[Action]:
        """Forget a dead or left member everywhere. The caller has checked its state."""
        turn = Step(now)
        self._states.remove(member, turn)
        return self._finished(turn)

    def set_addresses(self, addresses: tuple[str, ...], now: float) -> list[Action]:
        """Announce changed addresses with a new incarnation."""
        turn, record = Step(now), self._node.record
        if addresses != record.addresses:
            moved = msgspec.structs.replace(record, addresses=addresses)
            self._states.raise_incarnation(moved, record.incarnation, turn)
        return self._finished(turn)

    # --- state accessors ------------------------------------------------------------------------------------------

    @property
    def record(self) -> Record:
        return self._node.record

    @property
    def members(self) -> Members:
        return self._node.members

    @property
    def observations(self) -> Mapping[bytes, Observation]:
        return self._node.observations

    @property
    def hearsay(self) -> Mapping[bytes, ReceivedReport]:
        return self._node.hearsay

    @property
    def health(self) -> int:
        return self._node.health

    @property
    def counts(self) -> Counts:
        return self._node.counts

    @property
    def duplicate_address(self) -> str | None:
        """Where another machine with our id was seen."""
        return self._joining.duplicate_address

    def suspected_by(self, member: bytes) -> tuple[bytes, ...]:
        slot = self._node.members.slot(member)
        suspicion = self._states.suspicions.get(slot) if slot is not None else None
        return suspicion.sources if suspicion is not None else ()

    def links(self, now: float) -> list[Link]:
        """Bad links of the whole cluster."""
        return self._states.links(now)

    def _answered(self, address: str, member: bytes, turn: Step) -> None:
        self._joining.answered(address, member, turn)
        self._exchange.proven(address, member, turn)

    # --- periodic tasks -------------------------------------------------------------------------------------------

    def _round(self, _: None, turn: Step) -> None:
        pause_s = self._node.numbers.probe_interval * (0.9 + 0.2 * self._node.rng.random())
        self._node.timers.at(turn.now + pause_s, self._round)
        self._refresh_report(turn.now)
        self._probing.round(turn)

    def _compare(self, _: None, turn: Step) -> None:
        self._node.timers.at(turn.now + self._digest_pause(), self._compare)
        self._exchange.compare(turn)

    def _try_gone(self, _: None, turn: Step) -> None:
        numbers, chance = self._node.numbers, self._node.rng.random
        self._node.timers.at(turn.now + numbers.dead_probe_interval * (0.5 + chance()), self._try_gone)
        if chance() < numbers.dead_probe_chance(len(self._node.members)):
            self._probing.try_gone(turn)

    def _retry_stored(self, _: None, turn: Step) -> None:
        self._node.timers.at(turn.now + self._node.numbers.seed_retry, self._retry_stored)
        self._joining.retry_stored(turn)

    def _upkeep(self, _: None, turn: Step) -> None:
        """Expire old state."""
        self._node.timers.at(turn.now + bounds.UPKEEP_EVERY_S, self._upkeep)
        self._probing.forget_old(turn.now)
        self._broadcaster.forget_old(turn.now)
        self._exchange.forget_old()
        self._states.forget_old(turn)

    def _digest_pause(self) -> float:
        return self._node.numbers.digest_interval * (0.5 + self._node.rng.random())

    def _refresh_report(self, now: float) -> None:
        self._states.refresh_report(now, self.scan_age_ms)

    def _finished(self, turn: Step) -> list[Action]:
        if turn.news:
            self._broadcaster.spread(turn)
        return turn.actions
