"""Leader election as a state machine without I/O. The two tables at the end of this file are the protocol.

It resembles Raft's election, with epochs for terms. A node that hears no leader raises the epoch, votes for itself and
requests votes; each node votes once per epoch. A candidate with a majority leads and sends heartbeats (Ping), which
followers acknowledge (Pong). The higher epoch wins, with two exceptions that protect a healthy leader when a network
partition heals: a follower that has just heard its leader ignores newer votes, and a leader with a fresh quorum raises
its own epoch instead of stepping down.

The caller passes in the time, the peers (`View`) and messages, performs the returned actions in order, and calls `tick`
at `wake_at`.

The default timers trade failover time against needless elections. In simulations, halving them halves a failover, but a
leader that stalls for a second, as a busy machine does, is then often replaced. Timeouts grow with the cluster.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal

import msgspec

from manor.verwalter.election.messages import (
    Action,
    Confirm,
    Message,
    NodeId,
    Persist,
    Ping,
    PingAll,
    Pong,
    SendPong,
    Vote,
    VoteAll,
)
from manor.verwalter.settings import ElectionTimes

EVENTS_KEPT: Final = 50  # changes of state a node shows; an election needs two or three
LOOK_AGAIN_S: Final = 0.25  # while the view is stale: the silence before the first election counts from its return


def needed_votes(nodes: int) -> int:
    """Return the size of a majority: 1 of 1, 2 of 2, 2 of 3, 3 of 4, 3 of 5."""
    return nodes // 2 + 1


@dataclass(frozen=True)
class View:
    """A node's view of the cluster at one moment."""

    own_id: NodeId
    peers: frozenset[NodeId]  # everyone known and not forgotten, without the node itself
    responsive: frozenset[NodeId]  # those considered alive
    fresh_since: float | None  # since when the local cantal responds; None if it is down
    minority_allowed: bool = False
    candidate: bool = True  # false: votes and follows, but is never a candidate
    resign_requested: bool = False

    @property
    def fresh(self) -> bool:
        return self.fresh_since is not None

    @cached_property
    def counted(self) -> frozenset[NodeId]:
        return self.responsive if self.minority_allowed else self.peers

    @cached_property
    def needed(self) -> int:
        """The votes needed to win, including this node's."""
        return needed_votes(1 + len(self.counted))


class Starting(msgspec.Struct, frozen=True):
    pass


class Electing(msgspec.Struct, frozen=True):
    votes: frozenset[NodeId]
    needed: int  # at the start of this epoch
    repeat_at: float | None


class Voted(msgspec.Struct, frozen=True):
    peer: NodeId


class Leader(msgspec.Struct, frozen=True):
    """The state of a node that leads.

    `pongs`, the time of each peer's last acknowledgement in this epoch, is the only mutable part of a state.
    """

    since: float
    pongs: dict[NodeId, float] = msgspec.field(default_factory=dict)


class Follower(msgspec.Struct, frozen=True):
    leader: NodeId
    heard_at: float


State = Starting | Electing | Voted | Leader | Follower


class Change(msgspec.Struct, frozen=True):
    """A state transition, as shown by `/v1/election`."""

    at: float
    before: str
    after: str
    epoch: int
    reason: str


class _Heard(msgspec.Struct):
    """A message and the context that its transition rule may use."""

    message: Message
    source: NodeId
    now: float
    view: View


class Election:
    """One node's part in elections. `tick` at `wake_at`, `receive` each message; perform the actions in order."""

    def __init__(
        self,
        own_id: NodeId,
        times: ElectionTimes,
        rng: random.Random,
        now: float,
        epoch: int = 0,
        voted_for: NodeId | None = None,
    ) -> None:
        self.own_id = own_id
        self.times = times
        self.epoch = epoch
        self.voted_for = voted_for
        self.state: State = Starting()
        self.deadline = now
        self.counts: Counter[str] = Counter()
        self.changes: deque[Change] = deque(maxlen=EVENTS_KEPT)
        self._rng = rng
        self._elections_in_a_row = 0
        self._penalty_s = times.resign_penalty
        self._penalty_until = float("-inf")
        self._starting_since = now
        self._silence_s = rng.uniform(*times.start_timeout)
        self._pongs_count_from = float("-inf")
        self._received_at = float("-inf")

    @property
    def wake_at(self) -> float:
        """When `tick` has something to do."""
        if isinstance(self.state, Electing) and self.state.repeat_at is not None:
            return min(self.state.repeat_at, self.deadline)
        return self.deadline

    @property
    def leader(self) -> NodeId | None:
        """The node that leads as far as this one knows."""
        if isinstance(self.state, Leader):
            return self.own_id
        return self.state.leader if isinstance(self.state, Follower) else None

    def may_stand(self, now: float, view: View) -> bool:
        """Return whether this node may be a candidate: it is eligible, has no penalty, and has a membership view."""
        return view.candidate and view.fresh and now >= self._penalty_until

    def tick(self, now: float, view: View) -> list[Action]:
        """Handle timers. Before the deadline, only the single retry of a vote request can be due."""
        self._note_stall(now)
        state = self.state
        if now < self.deadline:
            if isinstance(state, Electing) and state.repeat_at is not None and now >= state.repeat_at:
                self.state = Electing(state.votes, state.needed, repeat_at=None)
                return [VoteAll(self.epoch, answered=state.votes)]
            return []
        for states, holds, then, reason in TIME_TABLE:
            if isinstance(state, states) and holds(self, now, view):
                self.counts[reason] += 1
                return then(self, now, view, reason)
        raise AssertionError(f"the time table has no row for {state}")  # its last rows have no condition

    def receive(self, message: Message, source: NodeId, now: float, view: View) -> list[Action]:
        """Apply the matching row of the message table, and return the actions to perform."""
        if source == self.own_id:
            return []
        self._received_at = now
        self._note_stall(now)
        if message.epoch < self.epoch:
            self.counts["outdated"] += 1
            return self._tell_epoch(message, source, view)
        if isinstance(self.state, Leader) and _overslept(self, now, view):
            # Packets queued while the process was stopped must not count as a live quorum.
            self.counts["overslept"] += 1
            self._become_starting(now, "overslept")
        heard = _Heard(message, source, now, view)
        for row in _ROWS[type(message), "equal" if message.epoch == self.epoch else "newer"]:
            if row.holds(self, heard):
                self.counts[row.counter] += 1
                return row.then(self, heard, row.counter)
        raise AssertionError(f"the message table has no row for {message} in {self.state}")

    def outbid(self, epoch: int) -> list[Action]:
        """Go on leading above the epoch of a node without a vote, which would otherwise ignore the heartbeats."""
        if not isinstance(self.state, Leader):
            return []
        self.counts["epoch_lift"] += 1
        return [*self._set_epoch(max(epoch, self.epoch) + 1), PingAll(self.epoch)]

    def _tell_epoch(self, outdated: Message, source: NodeId, view: View) -> list[Action]:
        """Respond to a leader of an older epoch if this node has no leader and is no candidate.

        A candidate's votes make that leader raise its epoch. Any other node would ignore the heartbeats for ever.
        """
        is_stranded = isinstance(self.state, Starting) and not view.candidate
        return [SendPong(self.epoch, source)] if is_stranded and isinstance(outdated, Ping) else []

    # Message transitions. Each returns its actions; `reason` labels the state change.

    def _ignore(self, _heard: _Heard, _reason: str) -> list[Action]:
        return []

    def _follow(self, heard: _Heard, reason: str) -> list[Action]:
        actions = self._set_epoch(heard.message.epoch)
        self._enter(Follower(heard.source, heard.now), heard.now, reason)
        self.deadline = heard.now + self._rng.uniform(*self.times.message_timeout)
        self._elections_in_a_row = 0
        return [*actions, SendPong(self.epoch, heard.source)]

    def _record_pong(self, heard: _Heard, _reason: str) -> list[Action]:
        assert isinstance(self.state, Leader)
        if heard.now >= self._pongs_count_from:
            self.state.pongs[heard.source] = heard.now
        return []

    def _vote_for_target(self, heard: _Heard, reason: str) -> list[Action]:
        assert isinstance(heard.message, Vote)
        target = heard.message.target
        actions = self._set_epoch(heard.message.epoch, voted_for=target)
        self._enter(Voted(target), heard.now, reason)
        self.deadline = heard.now + self._rng.uniform(*self.times.message_timeout)
        return [*actions, Confirm(self.epoch, target)]

    def _confirm_again(self, heard: _Heard, _reason: str) -> list[Action]:
        return [Confirm(self.epoch, heard.source)]

    def _add_vote(self, heard: _Heard, _reason: str) -> list[Action]:
        assert isinstance(self.state, Electing)
        self.state = Electing(self.state.votes | {heard.source}, self.state.needed, self.state.repeat_at)
        return []

    def _win(self, heard: _Heard, reason: str) -> list[Action]:
        return self._lead(heard.now, reason)

    def _stand_above(self, heard: _Heard, reason: str) -> list[Action]:
        """Start an election in the epoch after the message's. A non-candidate only adopts the message's epoch."""
        if not self.may_stand(heard.now, heard.view):
            actions = self._set_epoch(heard.message.epoch)
            self._become_starting(heard.now, reason)
            return actions
        return self._stand(heard.message.epoch + 1, heard.now, heard.view, reason)

    def _lift_epoch(self, heard: _Heard, reason: str) -> list[Action]:
        """Keep leading, in an epoch above that of the message, so that its sender accepts the heartbeats."""
        assert isinstance(self.state, Leader)
        actions = self._set_epoch(heard.message.epoch + 1)
        self._enter(Leader(since=heard.now), heard.now, reason)
        self.deadline = heard.now + self.times.heartbeat
        return [*actions, PingAll(self.epoch)]

    # Timeout transitions.

    def _look_again(self, now: float, view: View, reason: str) -> list[Action]:
        """Stay in Starting until a membership view exists and either is old enough or lists a peer."""
        if not isinstance(self.state, Starting):
            self._become_starting(now, reason)
        if not view.fresh:
            self.deadline = now + LOOK_AGAIN_S
        else:
            begins = self._begins_at(view)
            alone = (view.fresh_since or 0.0) + self.times.alone_after
            self.deadline = begins if now < begins else min(alone, now + LOOK_AGAIN_S)
        return []

    def _begins_at(self, view: View) -> float:
        """Return when the silence before the first election is over."""
        return max(self._starting_since, view.fresh_since or 0.0) + self._silence_s

    def _wait_again(self, now: float, _view: View, reason: str) -> list[Action]:
        self._become_starting(now, reason)
        self.deadline = now + self._silence_s
        return []

    def _resign(self, now: float, _view: View, reason: str) -> list[Action]:
        if now > self._penalty_until + self.times.resign_penalty_max:
            self._penalty_s = self.times.resign_penalty  # the last time is long ago
        self._penalty_until = now + self._penalty_s
        self._penalty_s = min(2 * self._penalty_s, self.times.resign_penalty_max)
        self._become_starting(now, reason)
        return []

    def _stand_next(self, now: float, view: View, reason: str) -> list[Action]:
        return self._stand(self.epoch + 1, now, view, reason)

    def _beat(self, now: float, _view: View, _reason: str) -> list[Action]:
        self.deadline = now + self.times.heartbeat
        return [PingAll(self.epoch)]

    # Steps shared by both.

    def _stand(self, epoch: int, now: float, view: View, reason: str) -> list[Action]:
        actions = self._set_epoch(epoch, voted_for=self.own_id)
        self.counts["start_election"] += 1
        if view.needed <= 1:
            return [*actions, *self._lead(now, reason)]
        self._elections_in_a_row += 1
        timeout_s = self.times.draw_election_timeout(self._rng, self._elections_in_a_row)
        own_vote = frozenset({self.own_id})
        self._enter(Electing(own_vote, view.needed, repeat_at=now + timeout_s / 2), now, reason)
        self.deadline = now + timeout_s
        return [*actions, VoteAll(self.epoch, answered=own_vote)]

    def _lead(self, now: float, reason: str) -> list[Action]:
        self._enter(Leader(since=now), now, reason)
        self.deadline = now + self.times.heartbeat
        self._elections_in_a_row = 0
        self.counts["became_leader"] += 1
        return [PingAll(self.epoch)]

    def _note_stall(self, now: float) -> None:
        """After a stall, ignore the pongs queued in the socket: another leader may have been elected meanwhile."""
        if isinstance(self.state, Leader) and now - self.deadline > self.times.quorum_window - self.times.heartbeat:
            self._pongs_count_from = now + self.times.heartbeat / 2

    def _become_starting(self, now: float, reason: str) -> None:
        self._enter(Starting(), now, reason)
        self._starting_since = self.deadline = now
        self._silence_s = self._rng.uniform(*self.times.start_timeout)

    def _set_epoch(self, epoch: int, voted_for: NodeId | None = None) -> list[Action]:
        """Adopt an epoch and its vote, if any. Changes are persisted before any other action."""
        assert epoch >= self.epoch, "an epoch never decreases"
        if epoch == self.epoch and voted_for in (None, self.voted_for):
            return []
        self.epoch, self.voted_for = epoch, voted_for
        return [Persist(epoch, voted_for)]

    def _enter(self, state: State, now: float, reason: str) -> None:
        before = self.state
        self.state = state
        if type(before) is not type(state) or reason == "epoch_lift":
            self.changes.append(Change(now, type(before).__name__, type(state).__name__, self.epoch, reason))


# Conditions of the time table.


def _always(_machine: Election, _now: float, _view: View) -> bool:
    return True


def _leads_alone(machine: Election, _now: float, view: View) -> bool:
    """Return whether no other node is known or has been heard, so that none can take over."""
    assert isinstance(machine.state, Leader)
    return not view.peers and not view.resign_requested and machine._received_at < machine.state.since


def _view_is_stale(_machine: Election, _now: float, view: View) -> bool:
    return not view.fresh


def _too_early(machine: Election, now: float, view: View) -> bool:
    """Return whether the quiet period still lasts, or no peer is known and cantal may still discover one."""
    lonely = not view.peers and now < (view.fresh_since or 0.0) + machine.times.alone_after
    return lonely or now < machine._begins_at(view)


def _may_not_stand(machine: Election, now: float, view: View) -> bool:
    return not machine.may_stand(now, view)


def _overslept(machine: Election, now: float, _view: View) -> bool:
    return now - machine.deadline > machine.times.overslept


def _asked_to_resign(_machine: Election, _now: float, view: View) -> bool:
    return view.resign_requested


def _quorum_is_lost(machine: Election, now: float, view: View) -> bool:
    state, lost_s = machine.state, machine.times.quorum_lost
    assert isinstance(state, Leader)
    return now - state.since >= lost_s and _answering(state, now - lost_s, view) < view.needed


def _answering(state: Leader, since: float, view: View) -> int:
    """Count the voting nodes that have responded since `since`, including the leader."""
    counted = view.counted
    return 1 + sum(at >= since and peer in counted for peer, at in state.pongs.items())


# Conditions of the message table.


def _any(_machine: Election, _heard: _Heard) -> bool:
    return True


def _leading(machine: Election, _heard: _Heard) -> bool:
    return isinstance(machine.state, Leader)


def _leading_with_quorum(machine: Election, heard: _Heard) -> bool:
    state = machine.state
    if not isinstance(state, Leader):
        return False
    return _answering(state, heard.now - machine.times.quorum_window, heard.view) >= heard.view.needed


def _following_fresh(machine: Election, heard: _Heard) -> bool:
    state = machine.state
    return isinstance(state, Follower) and heard.now - state.heard_at <= machine.times.sticky


def _following_another(machine: Election, heard: _Heard) -> bool:
    return _following_fresh(machine, heard) and machine.leader != heard.source


def _starting_and_free(machine: Election, heard: _Heard) -> bool:
    assert isinstance(heard.message, Vote)
    return isinstance(machine.state, Starting) and machine.voted_for in (None, heard.message.target)


def _vote_decides(machine: Election, heard: _Heard) -> bool:
    if not _vote_for_me(machine, heard):
        return False
    assert isinstance(machine.state, Electing)
    votes = (machine.state.votes | {heard.source}) & heard.view.counted
    return 1 + len(votes) >= max(machine.state.needed, heard.view.needed)


def _vote_for_me(machine: Election, heard: _Heard) -> bool:
    return isinstance(machine.state, Electing) and _my_own(machine, heard)


def _my_own(machine: Election, heard: _Heard) -> bool:
    return isinstance(heard.message, Vote) and heard.message.target == machine.own_id


def _repeated_call(machine: Election, heard: _Heard) -> bool:
    assert isinstance(heard.message, Vote)
    return machine.state == Voted(heard.source) and heard.message.target == heard.source


_TimeCondition = Callable[[Election, float, View], bool]
_TimeOutcome = Callable[[Election, float, View, str], list[Action]]

TIME_TABLE: Final[tuple[tuple[tuple[type[State], ...], _TimeCondition, _TimeOutcome, str], ...]] = (
    # After the deadline the first row that applies; the last column is the counter.
    ((Leader,), _leads_alone, Election._beat, "ping_all"),
    ((Starting, Electing, Voted, Leader, Follower), _view_is_stale, Election._look_again, "bad_hosts"),
    ((Starting,), _too_early, Election._look_again, "waits"),
    ((Starting, Electing, Voted, Follower), _may_not_stand, Election._wait_again, "may_not_stand"),
    ((Starting,), _always, Election._stand_next, "elect_start"),
    ((Voted,), _always, Election._stand_next, "elect_voted"),
    ((Follower,), _always, Election._stand_next, "elect_unresponsive"),
    ((Electing,), _always, Election._stand_next, "elect_timeo"),
    ((Leader,), _overslept, Election._wait_again, "overslept"),
    ((Leader,), _asked_to_resign, Election._resign, "resigned"),
    ((Leader,), _quorum_is_lost, Election._wait_again, "quorum_lost"),
    ((Leader,), _always, Election._beat, "ping_all"),
)


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the message table. `epoch` is the message's, compared with the own one."""

    number: int
    kind: type[Message]
    epoch: Literal["equal", "newer"]
    holds: Callable[[Election, _Heard], bool]
    then: Callable[[Election, _Heard, str], list[Action]]
    counter: str


MESSAGE_TABLE: Final[tuple[Row, ...]] = (
    # The first matching row applies. Messages of older epochs change no state; see `_tell_epoch`.
    # Split brain heals: two leaders of one epoch meet. A new election merges their schedules.
    Row(2, Ping, "equal", _leading, Election._stand_above, "elect_conflict"),
    # Split brain within one epoch: a node that reaches both leaders keeps its current one.
    Row(3, Ping, "equal", _following_another, Election._ignore, "other_leader"),
    Row(3, Ping, "equal", _any, Election._follow, "ping"),
    Row(4, Ping, "newer", _any, Election._follow, "newer_ping"),
    Row(5, Pong, "equal", _leading, Election._record_pong, "pong"),
    Row(6, Pong, "equal", _following_fresh, Election._ignore, "unsolicited_pong"),
    Row(7, Pong, "equal", _any, Election._stand_above, "elect_unsolicit_pong"),
    Row(8, Pong, "newer", _following_fresh, Election._ignore, "unsolicited_pong"),
    Row(9, Pong, "newer", _any, Election._stand_above, "elect_newer_pong"),
    Row(10, Vote, "equal", _starting_and_free, Election._vote_for_target, "vote_confirm"),
    Row(12, Vote, "equal", _vote_decides, Election._win, "vote_for_me"),
    Row(13, Vote, "equal", _vote_for_me, Election._add_vote, "vote_for_me"),
    Row(15, Vote, "equal", _repeated_call, Election._confirm_again, "vote_confirm"),
    Row(16, Vote, "equal", _any, Election._ignore, "vote_other"),  # already voted, or too late
    Row(17, Vote, "newer", _my_own, Election._stand_above, "self_elect"),  # a vote from before a reinstall
    Row(18, Vote, "newer", _leading_with_quorum, Election._lift_epoch, "epoch_lift"),
    Row(19, Vote, "newer", _following_fresh, Election._ignore, "sticky"),
    Row(20, Vote, "newer", _any, Election._vote_for_target, "new_vote"),
)

_ROWS: Final[Mapping[tuple[type[Message], str], tuple[Row, ...]]] = {
    (kind, epoch): tuple(row for row in MESSAGE_TABLE if row.kind is kind and row.epoch == epoch)
    for kind in (Ping, Pong, Vote)
    for epoch in ("equal", "newer")
}
