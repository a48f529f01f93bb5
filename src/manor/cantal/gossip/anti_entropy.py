"""Anti-entropy: full member table sync for nodes that are behind, and periodic digest comparison."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from manor.cantal.gossip import settings as bounds
from manor.cantal.gossip.broadcast import Broadcaster
from manor.cantal.gossip.members import add_to_digest
from manor.cantal.gossip.messages import (
    STATE_MASK,
    Digest,
    DigestDiff,
    Entry,
    News,
    SyncPage,
    SyncRequest,
    Update,
)
from manor.cantal.gossip.node import Node
from manor.cantal.gossip.step import Sender, Step
from manor.cantal.gossip.suspicion import MemberStates
from manor.cantal.gossip.table_pull import TablePull


class AntiEntropy:
    """Keeps this node's member table consistent with its peers'."""

    def __init__(self, node: Node, telling: Broadcaster, claims: MemberStates, now: float) -> None:
        self.on_stranger: Callable[[str, bytes, Step], None] = lambda address, member, turn: None
        self._node = node
        self._broadcaster = telling
        self._states = claims
        self._pull: TablePull | None = None
        self._pause_s = bounds.PULL_AGAIN_S[0]
        self._not_before = now
        self._known_before = 0
        self._pages_left, self._pages_at = float(bounds.PAGES_PER_S), now
        self._unproven: dict[tuple[bytes, str], list[Callable[[Step], None]]] = {}

    # --- pulling --------------------------------------------------------------------------------------------------

    def start_pull(self, members: int, turn: Step) -> None:
        """Start a full sync, because a peer reported more members than we know."""
        if self._pull is not None or turn.now < self._not_before:
            return
        sources = self._node.random_alive(bounds.PULL_FROM)
        if sources:
            self._pull = TablePull(sources, members, self._node.rng)
            self._known_before = len(self._node.members)
            self._go_on(None, turn)

    def _go_on(self, _: None, turn: Step) -> None:
        pull = self._pull
        if pull is None:
            return
        for member, request in pull.ask(turn.now):
            self._broadcaster.send(member, request, 50, turn)
        timeout_at = pull.next_timeout_at
        if timeout_at is not None:
            self._node.timers.at(timeout_at, self._go_on)
        elif pull.done:
            self._pull = None
            shortest, longest = bounds.PULL_AGAIN_S
            learned = len(self._node.members) > self._known_before
            self._pause_s = shortest if learned else min(2 * self._pause_s, longest)
            self._not_before = turn.now + self._pause_s

    def on_sync_request(self, body: SyncRequest, visit: Sender, turn: Step) -> None:
        self.once_proven(visit, turn, partial(self._give_page, body, visit))

    def _give_page(self, body: SyncRequest, visit: Sender, turn: Step) -> None:
        if not self._may_serve(turn.now):
            return
        node, members = self._node, self._node.members
        room = self._broadcaster.room_bytes - 80
        entries: list[Entry] = []
        next_cursor = b""
        if body.cursor <= node.record.id and (not body.high or node.record.id < body.high):
            own = Entry(node.record, node.own_rank)
            entries.append(own)
            room -= own.wire_bytes
        for member in members.ids_from(body.cursor, body.high):
            slot = members.directory.slots[member]
            if not members.ranks[slot] & STATE_MASK:
                continue
            entry = self._broadcaster.entry(slot, turn.now)
            room -= entry.wire_bytes
            if room < 0:
                next_cursor = member
                break
            entries.append(entry)
        page = SyncPage(body.cursor, body.high, tuple(entries), next_cursor, members.confirmed)
        turn.send(visit.address, self._broadcaster.bare(page))

    def once_proven(self, visit: Sender, turn: Step, answer: Callable[[Step], None]) -> None:
        """Run `answer` once the sender's address is verified, to prevent reflection attacks with large responses.

        Authenticated packets need no verification. Other senders must first reply to a ping.
        """
        if self._node.sealed or visit.is_proven:
            answer(turn)
            return
        if len(self._unproven) < bounds.UNPROVEN_MAX:
            waiting = self._unproven.setdefault((visit.sender, visit.address), [])
            if len(waiting) < bounds.PULL_PAGES_IN_FLIGHT:
                waiting.append(answer)
        self.on_stranger(visit.address, visit.sender, turn)

    def proven(self, address: str, member: bytes, turn: Step) -> None:
        """Release the responses that were waiting for this address to be verified."""
        for answer in self._unproven.pop((member, address), ()):
            answer(turn)

    def forget_old(self) -> None:
        self._unproven.clear()

    def _may_serve(self, now: float) -> bool:
        rate = float(bounds.PAGES_PER_S)
        self._pages_left = min(rate, self._pages_left + (now - self._pages_at) * rate)
        self._pages_at = now
        if self._pages_left < 1:
            return False
        self._pages_left -= 1
        return True

    def on_sync_page(self, body: SyncPage, visit: Sender, turn: Step) -> None:
        if self._pull is None or not self._pull.receive(body, visit.sender):
            return
        self._states.reading_page = True
        try:
            for entry in body.entries:
                self._states.hear_entry(entry, visit.sender, turn)
        finally:
            self._states.reading_page = False
        self._go_on(None, turn)

    # --- comparing ------------------------------------------------------------------------------------------------

    def compare(self, turn: Step) -> None:
        """Send our digest to a random member to detect lost updates."""
        for member in self._node.random_alive(1):
            self._broadcaster.send(member, Digest(self._digest()), 640, turn)

    def _digest(self) -> tuple[int, ...]:
        buckets = self._node.members.buckets.copy()
        add_to_digest(buckets, self._node.record.id, self._node.own_rank)
        return tuple(buckets)

    def on_digest(self, body: Digest, visit: Sender, turn: Step) -> None:
        """Reply with our entries in the buckets that differ."""
        pairs = zip(body.hashes, self._digest(), strict=True)
        differing = {number for number, (theirs, ours) in enumerate(pairs) if theirs != ours}
        if differing:
            self.once_proven(visit, turn, partial(self._tell_difference, differing, visit))

    def _tell_difference(self, differing: set[int], visit: Sender, turn: Step) -> None:
        node, members = self._node, self._node.members
        claims = [Update(node.record.id, node.own_rank)] if node.record.id[15] % bounds.BUCKETS in differing else []
        for member in members.ids:
            if member[15] % bounds.BUCKETS in differing:
                rank = members.ranks[members.directory.slots[member]]
                if rank & STATE_MASK:
                    claims.append(Update(member, rank))
        size = (self._broadcaster.room_bytes - 10) // 28
        parts = [tuple(claims[start : start + size]) for start in range(0, len(claims), size)]
        node.rng.shuffle(parts)
        for part in parts[: bounds.DIGEST_ANSWERS_MAX]:
            turn.send(visit.address, self._broadcaster.bare(DigestDiff(part)))

    def on_digest_diff(self, body: DigestDiff, visit: Sender, turn: Step) -> None:
        """Apply the peer's newer entries and send back ours."""
        members = self._node.members
        newer = []
        for claim in body.claims:
            slot = members.slot(claim.member)
            if slot is not None and members.ranks[slot] > claim.rank and members.ranks[slot] & STATE_MASK:
                newer.append(Update(claim.member, members.ranks[slot]))
        wanted = self._states.hear_updates(body.claims, turn)
        self._broadcaster.ask_records(wanted, visit, turn)
        if newer:
            most = self._broadcaster.room_bytes // 28
            turn.send(visit.address, self._broadcaster.bare(News(), updates=tuple(newer[:most])))
