"""Dissemination: build packets, piggyback queued updates and random member records, and serve record requests."""

from __future__ import annotations

from collections import deque
from typing import Any

import msgspec

from manor.cantal.gossip import settings as bounds
from manor.cantal.gossip.messages import STATE_MASK, Body, Entry, News, Packet, Update, incarnation_of
from manor.cantal.gossip.node import ALIVE, Node
from manor.cantal.gossip.observations import ReceivedReport
from manor.cantal.gossip.settings import NEWS_MAX
from manor.cantal.gossip.step import Sender, Step


class Broadcaster:
    """Builds all outgoing packets."""

    def __init__(self, node: Node, now: float) -> None:
        self._node = node
        self._counter = 0
        self._queue = BroadcastQueue()
        self._tokens, self._tokens_at = float(bounds.SPREAD_PACKETS_AT_ONCE), now
        self._waits = False
        self._wanted: dict[bytes, float] = {}  # member -> when its record was requested
        self._head_bytes = 70 + len(node.cluster.encode())  # everything but body and lists, upper bound

    @property
    def room_bytes(self) -> int:
        """Bytes available for the body and piggybacked data."""
        return bounds.PAYLOAD_BYTES_MAX - self._head_bytes

    @property
    def greeting_bytes(self) -> int:
        """Maximum size of a Ping or Pong."""
        return 80 + self._node.record.wire_bytes + self._node.report.wire_bytes

    # --- packets --------------------------------------------------------------------------------------------------

    def packet(
        self,
        body: Body,
        body_bytes: int,
        receiver: bytes | None,
        now: float,
        *,
        friends: bool = False,
        asked_from: str | None = None,
    ) -> Packet:
        """Build a packet and fill it with piggybacked data. A suspected or dead `receiver` is told so.

        `asked_from` is the address that triggered this packet. Unless it is verified, only the body is sent, to prevent
        amplification.
        """
        node = self._node
        room = self.room_bytes - body_bytes
        if asked_from is not None and not node.is_proven(receiver, asked_from):
            room, friends = 0, False
        updates: tuple[Update, ...] = ()
        if len(self._queue):
            updates = self._queue.take(room, node.numbers.updates_per_packet, node.members.ranks, node.own_rank)
            room -= sum([update.wire_bytes for update in updates])
        records = self._friends(room, receiver, now) if friends else ()
        your_rank = None
        if receiver is not None:
            slot = node.members.directory.slots.get(receiver)
            rank = node.members.rank_at(slot) if slot is not None else 0
            seen = node.observations.get(receiver)
            behind = seen is not None and 0 < seen.incarnation < incarnation_of(rank)  # its clock was set back
            if rank & STATE_MASK > ALIVE or behind:
                your_rank = rank if rank & STATE_MASK else rank | ALIVE  # "unconfirmed" is invalid on the wire
        return self.bare(body, updates=updates, records=records, your_rank=your_rank)

    def bare(
        self,
        body: Body,
        *,
        updates: tuple[Update, ...] = (),
        records: tuple[Entry, ...] = (),
        wanted: tuple[bytes, ...] = (),
        your_rank: int | None = None,
    ) -> Packet:
        """Build a packet without piggybacked data."""
        node = self._node
        self._counter += 1
        return Packet(
            node.cluster, node.record.id, node.start, self._counter, body, updates, records, wanted, your_rank
        )

    def send(self, member: bytes, body: Body, body_bytes: int, turn: Step) -> None:
        address = self._node.address_of(member)
        if address is not None:
            turn.send(address, self.packet(body, body_bytes, member, turn.now))

    def _friends(self, room: int, receiver: bytes | None, now: float) -> tuple[Entry, ...]:
        """Random members with the newest report we know of."""
        members, hearsay, random_ = self._node.members, self._node.hearsay, self._node.rng.random
        ring, size = members.ring, len(members.ring)
        found: list[Entry] = []
        for _ in range(self._node.numbers.friends_per_packet if size else 0):
            slot = ring[int(random_() * size)]
            if members.ranks[slot] & STATE_MASK != ALIVE:
                continue
            member = members.directory.ids[slot]
            heard = hearsay.get(member)
            if heard is None or member == receiver:
                continue
            entry = self.entry(slot, now, heard)
            room -= entry.wire_bytes
            if room < 0:
                break
            found.append(entry)
        return tuple(found)

    def entry(self, slot: int, now: float, heard: ReceivedReport | None = None) -> Entry:
        """Build a member's entry, with its report if one is given."""
        members = self._node.members
        record, rank, age_ms = members.records[slot], members.ranks[slot], int((now - members.since[slot]) * 1000)
        if heard is None:
            return Entry(record, rank, age_ms)
        seen = self._node.observations.get(record.id)
        roundtrip_ms = int(seen.roundtrip_ms) if seen is not None and seen.roundtrip_at else None
        report_age_ms = max(0, int((now - heard.at) * 1000))
        return Entry(record, rank, age_ms, heard.report, report_age_ms, roundtrip_ms)

    # --- updates --------------------------------------------------------------------------------------------------

    def pass_on(self, update: Update, slot: int | None, turn: Step) -> None:
        """Queue an update for piggybacking and immediate broadcast. `slot` is None for this node."""
        self._queue.add(update, -1 if slot is None else slot, self._node.retransmissions())
        turn.news = True

    def spread(self, turn: Step) -> None:
        """Send queued updates to a few members now, rate-limited by a token bucket."""
        rate = bounds.SPREAD_PACKETS_PER_S
        self._tokens = min(bounds.SPREAD_PACKETS_AT_ONCE, self._tokens + (turn.now - self._tokens_at) * rate)
        self._tokens_at = turn.now
        turn.news = False
        to = min(bounds.SPREAD_TO, int(self._tokens))
        if to == 0:
            if not self._waits:
                self._waits = True
                self._node.timers.at(turn.now + bounds.SPREAD_TO / rate, self._spread_later)
            return
        for member in self._node.random_alive(to):
            self._tokens -= 1
            self.send(member, News(), 4, turn)

    def _spread_later(self, _: None, turn: Step) -> None:
        self._waits = False
        turn.news = True  # broadcast at the end of this step

    # --- records on demand ----------------------------------------------------------------------------------------

    def ask_records(self, wanted: list[bytes], visit: Sender, turn: Step) -> None:
        """Request the records of unknown members from the peer that mentioned them."""
        asked: list[bytes] = []
        for member in wanted:
            if turn.now - self._wanted.get(member, -bounds.WANTED_AGAIN_S) < bounds.WANTED_AGAIN_S:
                continue
            if len(self._wanted) >= bounds.WANTED_MAX or len(asked) >= bounds.WANTED_PER_PACKET:
                break
            self._wanted[member] = turn.now
            asked.append(member)
        if asked:
            packet = self.packet(News(), 4 + 17 * len(asked), visit.sender, turn.now, asked_from=visit.address)
            turn.send(visit.address, msgspec.structs.replace(packet, wanted=tuple(asked)))

    def give_records(self, wanted: tuple[bytes, ...], visit: Sender, turn: Step) -> None:
        members = self._node.members
        entries: list[Entry] = []
        room = self.room_bytes
        for member in wanted[: bounds.WANTED_PER_PACKET]:
            slot = members.slot(member)
            if slot is None or not members.ranks[slot] & STATE_MASK:
                continue
            entry = self.entry(slot, turn.now)
            room -= entry.wire_bytes
            if room < 0:
                break
            entries.append(entry)
        if entries:
            turn.send(visit.address, self.bare(News(), records=tuple(entries)))

    def record_came(self, member: bytes) -> None:
        self._wanted.pop(member, None)

    def forget_old(self, now: float) -> None:
        self._wanted = {member: at for member, at in self._wanted.items() if now - at <= bounds.WANTED_AGAIN_S}


class BroadcastQueue:
    """New updates go first, sent ones move to the back, and superseded ones are dropped."""

    __slots__ = ("_queue", "dropped")

    def __init__(self) -> None:
        self._queue: deque[tuple[Update, int, int]] = deque()  # update, slot (-1: ourselves), times left
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, update: Update, slot: int, times: int) -> None:
        if len(self._queue) >= NEWS_MAX:
            self._queue.pop()
            self.dropped += 1
        self._queue.appendleft((update, slot, times))

    def take(self, room_bytes: int, most: int, ranks: Any, own_rank: int) -> tuple[Update, ...]:
        """Take as many updates as fit. Those below the current `ranks` (by slot) are superseded."""
        queue = self._queue
        taken: list[Update] = []
        for _ in range(len(queue)):
            update, slot, left = queue.popleft()
            if update.rank < (ranks[slot] if slot >= 0 else own_rank):
                continue
            size = 28 if update.source is None else 45
            if size > room_bytes or len(taken) >= most:
                queue.appendleft((update, slot, left))
                break
            taken.append(update)
            room_bytes -= size
            if left > 1:
                queue.append((update, slot, left - 1))
        return tuple(taken)
