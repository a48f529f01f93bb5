"""Cluster membership and node failure detection, from cantal's peer list, heartbeats and stored members.

A peer counts towards the quorum until an operator forgets it: neither cantal dropping it nor a restarted cantal may
turn a minority into a majority. Time is passed in, and other nodes' clocks are never used.

- A node that is removed leaves the quorum while it still votes. Otherwise two nodes could not become one.
- A node is admitted only while it runs, because a silent member could cost the majority.
- The leader sends heartbeats to a forgotten node, which so learns from the schedule to stop its daemons.
- A node that stays without a leader listens to forgotten nodes again: it may have missed the admission of its leader.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final, Literal

import msgspec

from manor.verwalter.election.leader_election import View
from manor.verwalter.election.messages import NodeId
from manor.verwalter.settings import Settings
from manor.verwalter.storage import Member

PEERS_MAX: Final = 10_000  # ten times the largest cluster we claim
DAY_S: Final = 86_400.0
LAST_HEARD_MS: Final = 60_000  # resolution of the persisted times; expiry takes days

NodeState = Literal["alive", "unmanaged", "suspect", "dead"]

_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{2,64}")


class ListedPeer(msgspec.Struct, frozen=True):
    """One peer as cantal lists it."""

    id: NodeId
    hostname: str
    name: str
    address: str | None  # an IP address; None: counted, but gets no packets
    state: str  # the cluster's common opinion: alive, suspect, dead, left, unconfirmed


class Eligibility(msgspec.Struct, frozen=True):
    """This node's eligibility in elections, from its flags and state."""

    minority_allowed: bool = False
    candidate: bool = True
    resign_requested: bool = False


class Membership:
    """One node's peers. Pass cantal's responses to `learn` and packets to `hear`, then read `view`."""

    def __init__(self, own_id: NodeId, settings: Settings, remembered: Sequence[Member] = ()) -> None:
        self.own_id = own_id
        self.members: dict[NodeId, Member] = {member.id: member for member in remembered if member.id != own_id}
        self.listed: dict[NodeId, ListedPeer] = {}  # by the last good answer, without those that left
        self.outsiders: dict[NodeId, ListedPeer] = {}  # forgotten, but running
        self.members_changed = False  # since `take_members`
        self._settings = settings
        self._last_good_at: float | None = None
        self._fresh_since: float | None = None
        self._doubted_at = float("-inf")  # when cantal last failed, or listed no peers despite known members
        self._heard_at: dict[NodeId, float] = {}  # of any sign of life: packet, report, cantal's word
        self._spoke_at: dict[NodeId, float] = {}  # of the peer's verwalter itself
        self._dead: set[NodeId] = set()
        self._listing: tuple[list[ListedPeer], frozenset[str]] = ([], frozenset())  # what was learnt last, and of it:
        self._vouched_for: frozenset[NodeId] = frozenset()  # live members
        self._gone: set[NodeId] = set()  # members that left or are to be forgotten
        self._responsive: frozenset[NodeId] = frozenset()
        self._known: frozenset[NodeId] = frozenset(self.members)
        self._view: View | None = None
        self._view_of: tuple[float | None, Eligibility] | None = None

    def learn(self, answer: Iterable[ListedPeer], now: float, wall_ms: int, forgotten: Collection[str] = ()) -> None:
        """Apply a peer list from cantal. `forgotten` holds ids or host names that operators removed."""
        if not self.fresh(now):
            self._fresh_since = now
            if self._last_good_at is not None:
                self._doubted_at = now
        self._last_good_at = now
        listing = list(answer)[:PEERS_MAX], frozenset(forgotten)
        if listing != self._listing:  # nearly always the same as a second ago
            self._listing = listing
            self._apply_listing(*listing, wall_ms)
        self._heard_at.update(dict.fromkeys(self._vouched_for, now))
        if not self.listed and self.members and not self._gone:
            self._doubted_at = now
        if self._settings.forget_after is not None:
            self._forget(self._silent_for(self._settings.forget_after, now, wall_ms))
        self._update_responsive(now)

    def _apply_listing(self, peers: Iterable[ListedPeer], forgotten: frozenset[str], wall_ms: int) -> None:
        self.listed, self.outsiders, self._gone = {}, {}, set()
        for peer in peers:
            if peer.id == self.own_id or peer.state == "unconfirmed" or _HEXADECIMAL.fullmatch(peer.id) is None:
                continue
            if peer.state == "left" or not forgotten.isdisjoint((peer.id, peer.hostname)):
                self._gone.add(peer.id)
                if peer.state == "alive":
                    self.outsiders[peer.id] = peer
            else:
                self.listed[peer.id] = peer
        self._vouched_for = frozenset(id for id, peer in self.listed.items() if peer.state in ("alive", "suspect"))
        self._remember(self.listed, wall_ms)
        named = {id for id, member in self.members.items() if not forgotten.isdisjoint((id, member.hostname))}
        self._forget(self._gone | named)

    def hear(self, peer: NodeId, now: float) -> None:
        """Record that a packet or report of `peer` has arrived."""
        self._heard_at[peer] = self._spoke_at[peer] = now
        self._dead.discard(peer)
        if peer in self._known and peer not in self._responsive:
            self._responsive |= {peer}
            self._view = None

    def fresh(self, now: float) -> bool:
        return self._last_good_at is not None and now - self._last_good_at <= self._settings.election.hosts_fresh

    def stale_for(self, now: float) -> float:
        """Return the seconds since cantal's last valid response; infinite before the first."""
        return float("inf") if self._last_good_at is None else now - self._last_good_at

    def view(self, now: float, rights: Eligibility) -> View:
        """Return the election's view of the cluster. It is the same object as long as nothing has changed."""
        inputs = (self._fresh_since if self.fresh(now) else None, rights)
        if self._view is None or self._view_of != inputs:
            self._view_of = inputs
            self._view = View(
                own_id=self.own_id,
                peers=self._known,
                responsive=self._responsive,
                fresh_since=inputs[0],
                minority_allowed=rights.minority_allowed,
                candidate=rights.candidate,
                resign_requested=rights.resign_requested,
            )
        return self._view

    @property
    def responsive(self) -> frozenset[NodeId]:
        return self._responsive

    def is_called_dead(self, peer: NodeId) -> bool:
        """Return whether cantal lists the peer as dead, which is long before it counts as unresponsive here."""
        return peer in self.listed and self.listed[peer].state == "dead"

    def alive_hostnames(self, now: float) -> set[str]:
        """Return the peers that cantal's failure detector last called alive, or whose verwalter was just heard."""
        since = now - self._settings.node_suspect
        heard = {self.members[id].hostname for id, at in self._spoke_at.items() if at > since and id in self.members}
        return heard | {peer.hostname for peer in self.listed.values() if peer.state == "alive"}

    def silent_hostnames(self, now: float) -> set[str]:
        """Return the peers that this node takes for dead, with or without a leader; none while cantal is down.

        A cantal that has just started lists nobody, so it gets some time to find the peers.
        """
        if self._fresh_since is None or not self.fresh(now):
            return set()
        since = now - self._settings.node_suspect
        running = set()
        for id, member in self.members.items():
            if self.is_called_dead(id):
                heard_at = self._spoke_at.get(id, float("-inf"))
            else:
                heard_at = max(self._heard_at.get(id, float("-inf")), self._fresh_since)
            if heard_at > since or id in self._vouched_for:
                running.add(member.hostname)
        return {member.hostname for member in self.members.values()} - running

    @property
    def known(self) -> frozenset[NodeId]:
        """The members that count towards the quorum: listed or remembered, and not forgotten."""
        return self._known

    def silence_s(self, peer: NodeId, now: float, led_since: float) -> float:
        """Return the seconds since the peer's verwalter was last heard, or since `led_since` if that is later."""
        return max(0.0, now - max(self._spoke_at.get(peer, float("-inf")), led_since))

    def state(self, peer: NodeId, now: float, led_since: float) -> NodeState:
        """Return the leader's verdict on a node. A dead node stays dead until there is a sign of life."""
        silence_s, listed = self.silence_s(peer, now, led_since), self.listed.get(peer)
        if silence_s < self._settings.node_suspect and peer not in self._dead:
            return "alive"
        if listed is not None and listed.state == "alive" and self.fresh(now):
            self._dead.discard(peer)
            return "unmanaged"
        if peer in self._dead:
            return "dead"
        doubted_at = self._doubted_at if self.fresh(now) else now
        is_long_silent = silence_s >= self._settings.node_dead
        is_view_settled = now - doubted_at >= self._settings.node_dead
        if is_long_silent and is_view_settled and (listed is None or listed.state == "dead"):
            self._dead.add(peer)
            return "dead"
        return "suspect"

    def silent_long(self, now: float, wall_ms: int) -> list[str]:
        """Return the names of the members that have been silent for a day."""
        return sorted(self.members[id].hostname or id for id in self._silent_for(DAY_S, now, wall_ms))

    def next_verdict_at(self, now: float, led_since: float) -> float:
        """Return when the silence of some peer reaches the next limit."""
        moments = [
            max(self._spoke_at.get(peer, float("-inf")), led_since) + limit_s
            for peer in self._known
            if peer not in self._dead
            for limit_s in (self._settings.node_suspect, self._settings.node_dead)
        ]
        return min((moment for moment in moments if moment > now), default=float("inf"))

    def take_members(self, now: float, wall_ms: int) -> tuple[Member, ...]:
        """Return the members to write to disk, with the times they were last heard brought up to date."""
        self.members_changed = False
        for peer, at in self._heard_at.items():
            if peer in self.members:
                heard_ms = max(0, wall_ms - int((now - at) * 1000))
                if abs(heard_ms - self.members[peer].last_heard) >= LAST_HEARD_MS:
                    self.members[peer] = msgspec.structs.replace(self.members[peer], last_heard=heard_ms)
        return tuple(self.members[id] for id in sorted(self.members))

    def _remember(self, peers: dict[NodeId, ListedPeer], wall_ms: int) -> None:
        for id, peer in peers.items():
            known = self.members.get(id)
            details = (peer.hostname, peer.name, peer.address)
            if known is None or (known.hostname, known.name, known.address) != details:
                self.members[id] = Member(
                    id=id,
                    hostname=peer.hostname,
                    name=peer.name,
                    address=peer.address,
                    last_heard=known.last_heard if known is not None else wall_ms,
                )
                self.members_changed = True

    def _silent_for(self, limit_s: float, now: float, wall_ms: int) -> set[NodeId]:
        """Return the members that have been silent for longer than the limit.

        The monotonic clock is used where possible, as the wall clock may jump.
        """
        found = set()
        for id, member in self.members.items():
            heard_at = self._heard_at.get(id)
            silence_s = (wall_ms - member.last_heard) / 1000 if heard_at is None else now - heard_at
            if silence_s > limit_s:
                found.add(id)
        return found

    def _forget(self, gone: Iterable[NodeId]) -> None:
        for id in gone:
            if self.members.pop(id, None) is not None:
                self.members_changed = True
            self.listed.pop(id, None)
            self._heard_at.pop(id, None)
            self._spoke_at.pop(id, None)
            self._dead.discard(id)
        known = frozenset(self.members)
        if known != self._known:
            self._known, self._view = known, None

    def _update_responsive(self, now: float) -> None:
        since, doubtful = now - self._settings.election.unresponsive_after, self._known - self._vouched_for
        alive = self._known - {id for id in doubtful if self._heard_at.get(id, float("-inf")) < since}
        if alive != self._responsive:
            self._responsive, self._view = alive, None


def shared_hostnames(members: Iterable[Member], own_id: NodeId, own_hostname: str) -> dict[str, list[NodeId]]:
    """Return host names that more than one node has, each with the ids in order."""
    owners: dict[str, list[NodeId]] = {own_hostname: [own_id]}
    for member in members:
        owners.setdefault(member.hostname, []).append(member.id)
    return {hostname: sorted(ids) for hostname, ids in owners.items() if len(ids) > 1}
