"""One node's protocol core: membership, leader election and schedule replication, wired together without I/O.

The caller invokes a method for each packet, response or timer, always from one thread. Events reach membership,
election and replication in that order. Replication learns who leads *before* packets are sent, because they carry its
schedule stamp: a new leader that still announced its old schedule would roll the cluster back.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from manor.config.ports import with_port
from manor.http.trust.keys import ClusterKeys, PurposeKeys
from manor.model.limits import NODES_MAX, TOO_MANY_NODES
from manor.model.schedule import Envelope, found_at
from manor.verwalter.election.leader_election import Election, Follower, Leader, View
from manor.verwalter.election.membership import Eligibility, ListedPeer, Membership, shared_hostnames
from manor.verwalter.election.messages import (
    Action,
    BadPacket,
    Confirm,
    Message,
    NodeId,
    Packet,
    Persist,
    Ping,
    PingAll,
    Pong,
    ReplayWindow,
    SendPong,
    Vote,
    VoteAll,
    decode,
    encode,
)
from manor.verwalter.election.peer_clocks import PeerClocks
from manor.verwalter.election.replication import Action as TransportAction
from manor.verwalter.election.replication import Adopt, Fetch, ParentsReady, Replicator
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Identity, Settings
from manor.verwalter.storage import ElectionState, StorageError

log = logging.getLogger(__name__)

CANTAL_DOWN_AFTER_S: Final = 3.0
PACKET_LOG_EVERY_S: Final = 60.0
SOURCES_MAX: Final = 1_000  # of bad packets, for the log
# 34 years of four elections a second: a node that comes back catches up, and a single lie does not end all elections.
EPOCHS_AHEAD_MAX: Final = 2**32
OUTBID_EVERY_S: Final = 2.0  # two clusters that have forgotten each other would race without it
GIVEN_UP_FOR_S: Final = 120.0  # enough to elect a leader, whose schedule then makes it permanent
LEADERLESS_S: Final = 15.0  # then forgotten nodes are heard: they may have been admitted while this one was down


class Disk(Protocol):
    """Persistent state."""

    def read_election(self) -> tuple[ElectionState, str | None]: ...
    def write_election(self, state: ElectionState) -> None:
        """Store the election state. Raises StorageError."""

    def read_schedule(self) -> tuple[Envelope | None, str | None]: ...
    def write_schedule(self, envelope: Envelope) -> None:
        """Store the schedule. Raises StorageError."""


class NodeEnvironment(Protocol):
    """The injected clock, network and callbacks. None of them blocks."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def wall_ms(self) -> int: ...
    def send(self, address: str, packet: bytes) -> None:
        """Send a packet to an IP address, at the port that all nodes share."""

    def fetch(self, order: Fetch, address: str) -> None:
        """Download a schedule from `HOST:PORT`, then call `fetched` or `fetch_failed`."""

    def changed(self) -> None:
        """Notify waiters of a state change."""

    def adopted(self, envelope: Envelope) -> None:
        """Apply a schedule that is now in force on this node."""

    def leadership_begins(self, parents: tuple[Envelope, ...]) -> None:
        """Start the scheduler rounds, the first one from `parents`."""

    def leadership_ends(self) -> None: ...


class Node:
    """One daemon's membership, election and replication state machines."""

    def __init__(
        self,
        identity: Identity,
        settings: Settings,
        disk: Disk,
        outside: NodeEnvironment,
        rng: random.Random,
        errors: Errors,
        cluster_keys: ClusterKeys | None = None,
    ) -> None:
        self.identity = identity
        self.settings = settings
        self.outside = outside
        self.errors = errors
        self.cluster_keys = cluster_keys
        self.may_schedule = False  # no scheduler was ever loaded: do not be a candidate
        self.has_removal_notice = False  # it is forgotten, but lacks the key to hear that from the leader
        self.errors_counted: Callable[[], int] = lambda: len(errors)  # of this node, for its leader
        self.heard: dict[NodeId, Packet] = {}  # the last one of each peer
        self.clocks = PeerClocks()
        self.bad_packets: Counter[str] = Counter()
        self._given_up: dict[str, object] = {}  # host name or id -> its last admission before that
        self._given_up_until = self._outbid_at = float("-inf")
        self._forgotten: frozenset[str] = frozenset()
        self._forgotten_in: Envelope | None = None
        self._leader_changed_at = outside.now()
        self._disk = disk
        self._started_at = outside.now()
        self._resign = False
        self._boot = rng.randbytes(8)
        self._seq = 0
        self._window = ReplayWindow()
        self._logged_at: dict[str, float] = {}
        self._unwritten = False  # epoch or vote are not on the disk: no vote leaves
        self._disk_failing_since: float | None = None
        self._leader: NodeId | None = None  # as last passed to the replicator
        self._last_leader: NodeId | None = None  # before the present one
        self._led = 0  # how often this node had become leader then
        self._leads_since = float("inf")
        state, problem = disk.read_election()
        if problem is not None:
            log.warning("election.unreadable reason=%s", problem)
        envelope, problem = disk.read_schedule()
        errors.set("disk", problem, "schedule")
        self.membership = Membership(identity.id, settings, state.members)
        self.election = Election(identity.id, settings.election, rng, outside.now(), state.epoch, state.voted_for)
        self.transport = Replicator(identity.id, rng, envelope)
        self._look_at_names()

    # Events.

    def tick(self) -> None:
        """Run the due timers of the election and of replication."""
        now = self.outside.now()
        self._after(self.election.tick(now, self.view()))
        self._carry(self.transport.tick(now))

    def receive(self, data: bytes, address: str) -> None:
        """Handle one datagram from an IP address."""
        now = self.outside.now()
        try:
            packet = decode(data, self.packet_keys)
            self._check(packet, address)
        except BadPacket as error:
            self._note_bad_packet(address, error, now)
            return
        if self._is_ignored(packet.sender, now):
            self._outbid(packet.message, now)
            return
        self.membership.hear(packet.sender, now)
        self.heard[packet.sender] = packet
        self.clocks.hear(packet, now)
        reply_to = address if packet.sealed else None  # for those that cantal does not know yet
        self._after(self.election.receive(packet.message, packet.sender, now, self.view()), reply_to)
        if isinstance(packet.message, Ping):
            if self.election.leader == packet.sender:
                self._carry(self.transport.announced(packet.sender, packet.schedule, now))
        elif isinstance(packet.message, Pong) and self.is_leader and packet.message.epoch == self.election.epoch:
            self._carry(self.transport.ponged(packet.sender, packet.schedule, now))

    def _is_ignored(self, sender: NodeId, now: float) -> bool:
        """Return whether to ignore the sender's packets.

        Forgotten nodes take no part in elections, and their schedules are not merged.
        """
        if sender not in self.forgotten and sender not in self.membership.outsiders:
            return False
        if self.election.leader is None:
            return now < self._leader_changed_at + LEADERLESS_S
        return self.election.leader != sender

    def _outbid(self, message: Message, now: float) -> None:
        """Make a forgotten node follow this leader, so that it learns that it must stop its containers."""
        is_rival = message.epoch == self.election.epoch and isinstance(message, Ping)
        if (is_rival or message.epoch > self.election.epoch) and now >= self._outbid_at + OUTBID_EVERY_S:
            self._outbid_at = now
            self._after(self.election.outbid(message.epoch))

    def give_up(self, hostnames: Iterable[str]) -> None:
        """Stop counting these members without a leader's decision, so that the others can elect one."""
        names = set(hostnames)
        names |= {id for id, member in self.membership.members.items() if member.hostname in names}
        self._given_up |= {name: self._admitted_at(name) for name in names}
        self._given_up_until = self.outside.now() + GIVEN_UP_FOR_S

    def learn(self, answer: Iterable[ListedPeer]) -> None:
        """Handle a valid response from cantal."""
        now = self.outside.now()
        self._given_up = {name: self._given_up[name] for name in self.given_up if now < self._given_up_until}
        self.membership.learn(answer, now, self.outside.wall_ms(), self.forgotten | self.given_up)
        self.transport.nodes = 1 + len(self.membership.known)
        self.errors.set("cantal", None)
        if self.membership.members_changed:
            self._look_at_names()
            self.outside.changed()
        self._write()

    def _write(self) -> None:
        """Persist changes and retry failed writes: the next vote or schedule may be hours away."""
        if self.membership.members_changed or self._unwritten:
            self.write_election()
        if self._disk_failing_since is not None and self.transport.last_known is not None:
            self._store(self.transport.last_known)

    def _look_at_names(self) -> None:
        shared = shared_hostnames(self.membership.members.values(), self.identity.id, self.identity.hostname)
        self.errors.set("nodes", _shared_names(shared) if shared else None, "names")
        self.errors.set("nodes", TOO_MANY_NODES if 1 + len(self.membership.members) > NODES_MAX else None, "size")

    def cantal_failed(self, reason: str) -> None:
        """Handle a missing or invalid response. The last view is kept while it is fresh."""
        now = self.outside.now()
        if min(self.membership.stale_for(now), now - self._started_at) >= CANTAL_DOWN_AFTER_S:  # it may be starting too
            self.errors.set("cantal", reason)

    def fetched(self, envelope: Envelope, source: NodeId) -> None:
        self._carry(self.transport.fetched(envelope, source, self.outside.now()))

    def relayed(self, envelope: Envelope) -> None:
        self._carry(self.transport.relayed(envelope))

    def fetch_failed(self, order: Fetch, reason: str, holders: Iterable[str] = ()) -> None:
        """Record a failed download. `holders` are alternative sources named by the queried node."""
        log.info("schedule.download_failed reason=%s", reason)
        by_address = {self.api_address(id): id for id in self.membership.members}
        named = [by_address[holder] for holder in holders if holder in by_address]
        self._carry(self.transport.failed(order.hash, order.source, self.outside.now(), named))

    def published(self, envelope: Envelope) -> None:
        """Adopt the schedule of this leader's round, and announce it at once if it has changed."""
        actions = self.transport.published(envelope)
        self._carry(actions)
        if actions:
            self._send_all(Ping(self.election.epoch))

    def resign(self) -> None:
        """Give the leadership up at the next beat."""
        self._resign = self.is_leader

    # Queries.

    @property
    def is_leader(self) -> bool:
        return isinstance(self.election.state, Leader)

    @property
    def leads_since(self) -> float:
        """When this node became the leader, on the monotonic clock. Raising the epoch begins no new leadership."""
        return self._leads_since

    @property
    def forgotten(self) -> frozenset[str]:
        """Host names and ids that operators removed. They are in the scheduler's state, so that all nodes agree."""
        known = self.transport.last_known
        if known is not None and known is not self._forgotten_in:
            self._forgotten, self._forgotten_in = _forgotten_names(known), known
        return self._forgotten

    @property
    def given_up(self) -> frozenset[str]:
        """The names and ids of `give_up` that no schedule has forgotten, or admitted again, since."""
        return frozenset(name for name, at in self._given_up.items() if self._admitted_at(name) == at) - self.forgotten

    def _admitted_at(self, name: str) -> object:
        known = self.transport.last_known
        return None if known is None else found_at(known.data, "state", "_cluster", "admitted", name)

    @property
    def is_forgotten(self) -> bool:
        forgotten = self.forgotten
        return self.has_removal_notice or self.identity.hostname in forgotten or self.identity.id in forgotten

    def forgotten_nodes(self) -> list[str]:
        """Return the host names of forgotten nodes that still run."""
        own = [self.identity.hostname] if self.is_forgotten else []
        return sorted({*own, *(peer.hostname for peer in self.membership.outsiders.values())})

    def view(self) -> View:
        settings = self.settings
        is_forgotten = self.is_forgotten
        candidate = settings.candidate and self.may_schedule and not is_forgotten
        rights = Eligibility(settings.allow_minority_cluster, candidate, self._resign or is_forgotten)
        return self.membership.view(self.outside.now(), rights)

    def clock_offsets_ms(self) -> dict[NodeId, int]:
        """Return how far the clocks of this node and of those that it hears are ahead of the leader's."""
        leader = self.election.leader
        peers = self.membership.responsive if self.is_leader else {leader or ""}
        offsets = self.clocks.offsets_ms(peers, self.outside.now(), self.outside.wall_ms()) | {self.identity.id: 0}
        return {id: offset - offsets[leader] for id, offset in offsets.items()} if leader in offsets else {}

    def clock_correction_ms(self, peer: NodeId | None) -> int:
        """Return what to add to this node's clock to get a peer's, if one of them is wrong."""
        return self.clocks.correction_ms(peer, self.outside.now(), self.outside.wall_ms())

    def wake_at(self) -> float:
        return min(self.election.wake_at, self.transport.wake_at)

    def api_address(self, id: NodeId | None) -> str | None:
        """Return `HOST:PORT` of a node's HTTP API, as far as it is known."""
        if id == self.identity.id:
            return self.identity.address
        address = self._address(id) if id is not None else None
        return None if address is None else with_port(address, self.identity.port)

    def unstored_s(self) -> float:
        """Return for how long the disk has refused schedules."""
        return 0.0 if self._disk_failing_since is None else self.outside.now() - self._disk_failing_since

    @property
    def packet_keys(self) -> PurposeKeys | None:
        return None if self.cluster_keys is None else self.cluster_keys.purpose("election")

    # Performing the state machines' actions.

    def _after(self, actions: list[Action], reply_to: str | None = None) -> None:
        """After an election step, update the replicator, then send packets."""
        self._follow_election()
        if not actions:
            return
        for action in actions:
            match action:
                case Persist():
                    self.write_election()
                case PingAll(epoch):
                    self._send_all(Ping(epoch))
                case VoteAll(epoch, answered) if self._may_vote():
                    self._send_all(Vote(epoch, self.identity.id), without=answered)
                case Confirm(epoch, target) if self._may_vote():
                    self._send(target, Vote(epoch, target), reply_to)
                case SendPong(epoch, leader):
                    self._send(leader, Pong(epoch), reply_to)
        if not all(isinstance(action, PingAll | SendPong) for action in actions):  # heartbeats are no news
            self.outside.changed()

    def _may_vote(self) -> bool:
        """Return whether the vote is on disk and so may be sent. A failed write is retried first."""
        if self._unwritten:
            self.write_election()
        return not self._unwritten

    def write_election(self) -> None:
        members = self.membership.take_members(self.outside.now(), self.outside.wall_ms())
        state = ElectionState(epoch=self.election.epoch, voted_for=self.election.voted_for, members=members)
        try:
            self._disk.write_election(state)
        except StorageError as error:
            self.errors.set("disk", str(error), "election")
            self._unwritten = True
        else:
            self.errors.set("disk", None, "election")
            self._unwritten = False

    def _address(self, id: NodeId) -> str | None:
        member = self.membership.members.get(id) or self.membership.outsiders.get(id)
        return None if member is None else member.address

    def _send_all(self, message: Message, without: frozenset[NodeId] = frozenset()) -> None:
        """Send a message to all peers but `without`, encoding and sealing it only once."""
        packet = self._packet(message)
        for id, member in self.membership.members.items():
            if member.address is not None and id not in without:
                self.outside.send(member.address, packet)
        for peer in self.membership.outsiders.values() if isinstance(message, Ping) else ():
            if peer.address is not None:
                self.outside.send(peer.address, packet)

    def _send(self, target: NodeId, message: Message, reply_to: str | None) -> None:
        address = self._address(target) or reply_to
        if address is not None:
            self.outside.send(address, self._packet(message))

    def _packet(self, message: Message) -> bytes:
        self._seq += 1
        pong = isinstance(message, Pong)
        now, wall_ms = self.outside.now(), self.outside.wall_ms()
        packet = Packet(
            sender=self.identity.id,
            message=message,
            cluster=self.identity.cluster,
            boot=self._boot,
            seq=self._seq,
            schedule=self.transport.next_pong_stamp() if pong else self.transport.stamp,
            errors=self.errors_counted() if pong else 0,
            clock_ms=max(0, wall_ms),
            skew_ms=self.clocks.skew_ms(self.membership.responsive, now, wall_ms) if isinstance(message, Ping) else 0,
        )
        return encode(packet, self.packet_keys)

    def _follow_election(self) -> None:
        """Notify the replicator and its waiters once per leader change."""
        election, now = self.election, self.outside.now()
        led, before = election.counts["became_leader"], self._leader
        if election.leader == before and (before != self.identity.id or led == self._led):
            return
        log.warning("leader.changed epoch=%s leader=%s", election.epoch, election.leader or "none")
        self._leader, self._led, self._leader_changed_at = election.leader, led, now
        self._last_leader = before or self._last_leader
        if before == self.identity.id:
            log.warning("leader.lost reason=%s", election.changes[-1].reason)
            self.outside.leadership_ends()
        self._resign = False
        match election.state:
            case Leader():
                self._leads_since = now
                self._carry(self.transport.leads(self.membership.responsive - self._silent_predecessor(now), now))
            case Follower(leader=leader):
                self._carry(self.transport.follows(leader, now))
            case _:
                self.transport.lost()
        self.outside.changed()

    def _silent_predecessor(self, now: float) -> set[NodeId]:
        """Return the previous leader, if its silence caused this election: its response is not waited for."""
        last = self._last_leader
        silent = (
            last is not None and self.membership.silence_s(last, now, float("-inf")) >= self.settings.election.sticky
        )
        return {last} if last is not None and silent else set()

    def _carry(self, actions: Sequence[TransportAction]) -> None:
        for action in actions:
            match action:
                case Fetch(source=source):
                    address = self.api_address(source)
                    if address is None:
                        self._carry(self.transport.failed(action.hash, source, self.outside.now()))
                    else:
                        self.outside.fetch(action, address)
                case Adopt(envelope, is_new):
                    self._adopt(envelope, is_new)
                case ParentsReady(parents, left_out, missing):
                    for hash, holders in missing:
                        log.error("parent.missing hash=%s holders=%s", hash, ",".join(holders))
                    for hash in left_out:
                        log.info("parent.left_out hash=%s", hash)
                    log.warning("leader.stable epoch=%s parents=%s", self.election.epoch, len(parents))
                    self.outside.leadership_begins(parents)
        if actions or self.transport.has_late_parents:
            self.outside.changed()

    def _adopt(self, envelope: Envelope, is_new: bool) -> None:
        if is_new:
            self._store(envelope)
        log.info("schedule.stable hash=%s epoch=%s origin=%s", envelope.hash[:8], envelope.epoch, envelope.origin)
        self.outside.adopted(envelope)

    def _store(self, envelope: Envelope) -> None:
        try:
            self._disk.write_schedule(envelope)
        except StorageError as error:
            self.errors.set("disk", str(error), "schedule")
            self._disk_failing_since = self._disk_failing_since or self.outside.now()
        else:
            self.errors.set("disk", None, "schedule")
            self._disk_failing_since = None

    # Helpers.

    def _check(self, packet: Packet, address: str) -> None:
        """Raise BadPacket for a wrong cluster or sender, an implausible epoch, or a replay."""
        if packet.cluster != self.identity.cluster:
            raise BadPacket("other cluster", packet.cluster)
        if packet.sender == self.identity.id:
            # A reinstalled node gets its own packets: its former id has the same address.
            if address not in map(self._address, (*self.membership.members, *self.membership.outsiders)):
                text = f"machine id {packet.sender} is also used by {address}"
                self.errors.set_transient("packets", text, "", self.outside.now())
            raise BadPacket("bears the machine id of this node")
        if not packet.sealed and self._address(packet.sender) != address:
            raise BadPacket("unknown sender", f"cantal does not know {packet.sender} under this address")
        if packet.message.epoch > self.election.epoch + EPOCHS_AHEAD_MAX:
            raise BadPacket("epoch", f"{packet.message.epoch}; {self.election.epoch} is ours")
        if not self._window.accept(packet, self.election.epoch):
            raise BadPacket("came before")

    def _note_bad_packet(self, address: str, error: BadPacket, now: float) -> None:
        self.bad_packets[error.kind] += 1
        if now - self._logged_at.get(address, float("-inf")) >= PACKET_LOG_EVERY_S:
            if len(self._logged_at) >= SOURCES_MAX:
                self._logged_at.clear()
            self._logged_at[address] = now
            log.warning("packet.dropped source=%s reason=%s", address, error)


def _forgotten_names(envelope: Envelope) -> frozenset[str]:
    part = found_at(envelope.data, "state", "_cluster", "forgotten")
    if not isinstance(part, dict | list):
        return frozenset()
    return frozenset(name for name in part if isinstance(name, str))


def _shared_names(shared: dict[str, list[str]]) -> str:
    names = "; ".join(f"{name}: {', '.join(ids)}" for name, ids in sorted(shared.items()))
    return f"nodes share a host name, only one of them can be used: {names}"
