"""Leader election, membership and schedule replication, in simulation."""

from __future__ import annotations

import copy
import gc
import logging
import random
from typing import Any

import pytest

from manor.http.trust.keys import ClusterKeys
from manor.model.limits import NODES_MAX
from manor.model.schedule import Envelope, ancestors_of, hash_of, true_parents
from manor.verwalter.election.leader_election import (
    Electing,
    Election,
    Follower,
    Leader,
    Starting,
    State,
    View,
    Voted,
)
from manor.verwalter.election.membership import ListedPeer, Membership
from manor.verwalter.election.messages import (
    EPOCH_MAX,
    Action,
    BadPacket,
    Confirm,
    Message,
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
from manor.verwalter.election.node import Node
from manor.verwalter.settings import ElectionTimes, Settings
from manor.verwalter.storage import ElectionState, Member, StorageError
from tests.simulation.network import LinkConditions
from tests.simulation_size import chunks, seeds, size
from tests.verwalter.election.failover import failover_s
from tests.verwalter.election.scenario import Event, Scenario, storm
from tests.verwalter.election.simulation import Machine, Outcome, World, node_id, run

TIMEOUT_S = 3600


def world(nodes: int, *events: Event, minority: bool = False, seed: int = 1) -> World:
    made = World(nodes, seed, Scenario(events=events, minority_allowed=minority))
    made.clock.after(made.watch.sample_every_s, made._sample)
    return made


def name(machine: Machine) -> str:
    return f"n{int(machine.id, 16)}"


def live_until(made: World, seconds: float) -> list[str]:
    """The leaders then."""
    made.clock.run_until(seconds)
    assert not made.watch.problems, made.watch.problems[:3]
    return [name(machine) for machine in made.leaders()]


# Storms.


def show(outcome: Outcome) -> str:
    problems = "\n".join(map(str, outcome.problems[:10]))
    return f"{outcome.nodes} nodes, seed {outcome.seed}:\n{problems}\n" + "\n".join(outcome.transcript[-200:])


def weather(seed: int) -> Outcome:
    """Trouble every eight seconds finds as much as every thirty, for half of the work."""
    nodes = 3 + seed % 5
    scenario = storm(nodes, seed, minutes=5, every_s=8, minority_allowed=bool(seed // 5 % 2))
    return run(nodes, seed, scenario, minutes=5)


@pytest.fixture
def hurry():
    """Looking for garbage as often as usual, and at logs, takes a sixth of the time."""
    thresholds = gc.get_threshold()
    logging.disable()
    gc.set_threshold(50_000)
    yield
    gc.set_threshold(*thresholds)
    logging.disable(logging.NOTSET)


@pytest.mark.simulate
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("chunk", chunks(seeds(10_000, 200, 12), 500), ids=lambda chunk: f"from seed {chunk[0]}")
def test_small_clusters_hold_their_promises_in_storms(hurry, chunk) -> None:
    outcomes = list(map(weather, chunk))
    bad = [outcome for outcome in outcomes if outcome.problems]
    assert not bad, show(bad[0])
    waits_s = [wait_s for outcome in outcomes for wait_s in outcome.settled_s]
    assert sum(wait_s > 20 for wait_s in waits_s) <= max(1, len(waits_s) / 100), sorted(waits_s)[-20:]


@pytest.mark.simulate
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("seed", [seed + 1 for seed in seeds(20, 1, 1)])
@pytest.mark.slow
def test_a_large_cluster_holds_its_promises(hurry, seed) -> None:
    nodes, minutes = size(300, 50), size(10, 5)
    outcome = run(nodes, seed, storm(nodes, seed, minutes=minutes), minutes=minutes)
    assert not outcome.problems, show(outcome)


@pytest.mark.simulate
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize(
    ("link", "within_s"),
    [(LinkConditions(delay_s=(0.0002, 0.002)), 3), (LinkConditions(delay_s=(0.005, 0.03), loss=0.01), 6)],
    ids=["one data centre", "several"],
)
def test_the_largest_cluster_replaces_its_leader_despite_many_candidates(link, within_s):
    nodes = size(NODES_MAX, 100, few=NODES_MAX)
    for seed in seeds(20, 3, 3):
        assert failover_s(nodes, seed, link, within_s) <= within_s, f"seed {seed}"


def test_equal_seeds_give_equal_histories() -> None:
    assert weather(3) == weather(3)


# The message table, row by row: what a node of three does that hears BOB in epoch 5.

ME, ANN, BOB = "0a", "0b", "0c"
LEADS = Leader(since=90.0, pongs={ANN: 99.9})
FOLLOWS = Follower(ANN, heard_at=99.9)
STANDS = Electing(frozenset({ME}), needed=2, repeat_at=None)


@pytest.mark.parametrize(
    ("row", "state", "message", "after", "actions"),
    [
        (1, FOLLOWS, Ping(4), (FOLLOWS, 5), []),
        (2, LEADS, Ping(5), (Electing, 6), [Persist(6, ME), VoteAll(6, frozenset({ME}))]),
        (3, STANDS, Ping(5), (Follower, 5), [SendPong(5, BOB)]),
        (3, FOLLOWS, Ping(5), (FOLLOWS, 5), []),
        (4, LEADS, Ping(6), (Follower, 6), [Persist(6, None), SendPong(6, BOB)]),
        (5, LEADS, Pong(5), (Leader(since=90.0, pongs={ANN: 99.9, BOB: 100.0}), 5), []),
        (6, FOLLOWS, Pong(5), (FOLLOWS, 5), []),
        (7, Starting(), Pong(5), (Electing, 6), [Persist(6, ME), VoteAll(6, frozenset({ME}))]),
        (8, FOLLOWS, Pong(6), (FOLLOWS, 5), []),
        (9, Starting(), Pong(6), (Electing, 7), [Persist(7, ME), VoteAll(7, frozenset({ME}))]),
        (10, Starting(), Vote(5, BOB), (Voted(BOB), 5), [Persist(5, BOB), Confirm(5, BOB)]),
        (12, STANDS, Vote(5, ME), (Leader, 5), [PingAll(5)]),
        (16, STANDS, Vote(5, BOB), (STANDS, 5), []),
        (15, Voted(BOB), Vote(5, BOB), (Voted(BOB), 5), [Confirm(5, BOB)]),
        (16, Voted(ANN), Vote(5, BOB), (Voted(ANN), 5), []),
        (17, Starting(), Vote(6, ME), (Electing, 7), [Persist(7, ME), VoteAll(7, frozenset({ME}))]),
        (18, LEADS, Vote(6, BOB), (Leader, 7), [Persist(7, None), PingAll(7)]),
        (19, FOLLOWS, Vote(6, BOB), (FOLLOWS, 5), []),
        (20, STANDS, Vote(6, BOB), (Voted(BOB), 6), [Persist(6, BOB), Confirm(6, BOB)]),
    ],
)  # fmt: skip
def test_every_row_of_the_message_table(
    row: int, state: State, message: Message, after: tuple[State | type[State], int], actions: list[Action]
) -> None:
    view = View(ME, frozenset({ANN, BOB}), frozenset({ANN, BOB}), fresh_since=0.0)
    election = Election(ME, ElectionTimes(), random.Random(1), 0.0, epoch=5)
    election.state, election.deadline = copy.deepcopy(state), 100.2
    assert election.receive(message, BOB, 100.0, view) == actions, f"row {row}"
    wanted, epoch = after
    assert isinstance(election.state, wanted) if isinstance(wanted, type) else election.state == wanted
    assert election.epoch == epoch


def test_votes_for_others_and_votes_that_do_not_decide() -> None:
    """Rows 16 and 13, in a cluster of five."""
    peers = frozenset({ANN, BOB, "0d", "0e"})
    view = View(ME, peers, peers, fresh_since=0.0)
    election = Election(ME, ElectionTimes(), random.Random(1), 0.0, epoch=5, voted_for=ANN)
    assert election.receive(Vote(5, BOB), BOB, 1.0, view) == []
    assert election.state == Starting()
    election.state = Electing(frozenset({ME}), needed=3, repeat_at=None)
    assert election.receive(Vote(5, ME), BOB, 1.0, view) == []
    assert election.state == Electing(frozenset({ME, BOB}), needed=3, repeat_at=None)


# Partitions and troubles, one at a time.


def test_a_minority_loses_its_leader() -> None:
    made = world(5)
    (leader,) = live_until(made, 20)
    others = [f"n{number}" for number in range(1, 6) if f"n{number}" != leader]
    made._happen(Event(at=20, split=((leader, others[0]), tuple(others[1:]))))
    leaders = live_until(made, 29)
    assert leader not in leaders
    (new,) = live_until(made, 40)
    assert new in others[1:]


def test_with_the_option_both_sides_lead_and_become_one_again() -> None:
    made = world(3, minority=True)
    (leader,) = live_until(made, 20)
    others = [f"n{number}" for number in range(1, 4) if f"n{number}" != leader]
    made._happen(Event(at=20, split=((leader,), tuple(others))))
    assert len(live_until(made, 80)) == 2
    for machine in made.leaders():
        own = machine.node.transport.owned
        assert own is not None
        machine.publish({*own.data["facts"], f"decided by {name(machine)}"}, [own])
    sides = {machine.node.transport.owned.key for machine in made.leaders()}  # type: ignore[union-attr]
    made._happen(Event(at=80, heal=True))
    (survivor,) = [machine for machine in made.machines.values() if name(machine) in live_until(made, 110)]
    merged = survivor.node.transport.owned
    assert merged is not None
    assert sides <= set(merged.ancestors)
    assert len([fact for fact in merged.data["facts"] if fact.startswith("decided")]) == 2


def test_a_flapping_follower_and_a_jumping_clock_change_no_leader() -> None:
    made = world(5)
    (leader,) = live_until(made, 20)
    follower, other = [f"n{number}" for number in range(1, 6) if f"n{number}" != leader][:2]
    made._happen(Event(at=20, flap={follower: 20.0}))
    made.clock.at(320, lambda: made._happen(Event(at=320, clock={other: 3600.0, leader: -3600.0})))
    assert live_until(made, 360) == [leader]
    assert sum(machine.node.election.counts["became_leader"] for machine in made.machines.values()) == 1


@pytest.mark.parametrize("seed", range(6))
def test_a_leader_that_was_away_for_a_moment_leaves_the_next_one_alone(seed: int) -> None:
    made = world(3, seed=seed)
    (leader,) = live_until(made, 20)
    pings_at = made.machines[node_id(leader)].node.election.deadline
    live_until(made, pings_at + 0.0001)  # the answers will wait in its socket
    made._happen(Event(at=pings_at, stall={leader: 3.0}))
    (new,) = (one for one in live_until(made, pings_at + 2.95) if one != leader)
    assert live_until(made, 40) == [new]


def test_a_leader_whose_cantal_is_silent_steps_down_until_it_is_back() -> None:
    made = world(3)
    (leader,) = live_until(made, 20)
    made._happen(Event(at=20, stale={leader: 15.0}))
    assert leader not in live_until(made, 34)
    assert len(live_until(made, 60)) == 1


@pytest.mark.parametrize("fault", ["stale", "stall"])
def test_an_overloaded_single_node_keeps_leading(fault: str) -> None:
    made = world(1)
    (leader,) = live_until(made, 20)
    made._happen(Event(at=20, **{fault: {leader: 15.0}}))
    assert live_until(made, 60) == [leader]
    assert made.leaders()[0].node.election.counts["became_leader"] == 1


def test_a_single_node_without_cantal_steps_down_once_it_hears_another() -> None:
    view = View(ME, frozenset(), frozenset(), fresh_since=None)
    election = Election(ME, ElectionTimes(), random.Random(1), 0.0, epoch=5)
    election.state = Leader(since=0.0)
    assert election.tick(1.0, view) == [PingAll(5)]
    election.receive(Ping(4), BOB, 1.2, view)
    election.tick(2.0, view)
    assert election.leader is None


def test_a_node_follows_before_its_cantal_has_started_and_reports_it_only_after_3_s() -> None:
    made = world(3)
    (leader,) = live_until(made, 20)
    machine = next(one for one in made.living() if one.id != made.leaders()[0].id)
    machine.crash()
    machine.stale_until = 60.0
    machine.start()
    for until, errors in ((22.5, {}), (23.5, {"cantal": "connection refused"})):
        assert live_until(made, until) == [leader]
        machine.node.cantal_failed("connection refused")
        assert machine.node.errors.document() == errors
    assert machine.node.election.leader == made.leaders()[0].id


def test_a_cantal_that_lists_nobody_makes_no_majority() -> None:
    made = world(5)
    (leader,) = live_until(made, 20)
    alone = next(machine for machine in made.machines.values() if name(machine) != leader)
    made._happen(Event(at=20, blank={name(alone): 60.0}))
    made._happen(Event(at=20, split=((name(alone),), tuple(f"n{n}" for n in range(1, 6) if f"n{n}" != name(alone)))))
    assert live_until(made, 70) == [leader]
    assert alone.node.view().needed == 3
    gone = next(id for id in made.machines if id not in (alone.id, node_id(leader)))
    alone.node.learn(
        [ListedPeer(id, id, id, id, "left" if id == gone else "alive") for id in made.machines if id != alone.id]
    )
    assert len(alone.node.membership.known) == 3
    assert alone.node.view().needed == 3, "of four nodes"


def test_when_the_leaders_cantal_forgets_everybody_nobody_is_taken_for_dead() -> None:
    made = world(3)
    (leader,) = live_until(made, 40)
    machine = made.machines[node_id(leader)]
    made._happen(Event(at=40, blank={leader: 10.0}))
    for second in range(41, 70):
        assert live_until(made, second) == [leader]
        node = machine.node
        states = {node.membership.state(id, made.clock.now, node.leads_since) for id in node.membership.members}
        assert states == {"alive"}


def test_silence_is_no_death_while_cantal_lists_nobody() -> None:
    made = world(2)
    live_until(made, 20)
    node = next(iter(made.machines.values())).node
    (peer,) = node.membership.members
    for second in range(21, 80):
        made.clock.now = second
        node.learn([])
        assert node.membership.state(peer, second, 0.0) in ("alive", "suspect")


def test_a_node_whose_verwalter_is_away_is_unmanaged_not_dead() -> None:
    made = world(2)
    live_until(made, 20)
    (machine,) = made.leaders() or [next(iter(made.machines.values()))]
    node, (peer,) = machine.node, machine.node.membership.members
    known = [ListedPeer(peer, peer, peer, peer, "alive")]
    for second in range(21, 80):
        made.clock.now = second
        node.learn(known)
        state = node.membership.state(peer, second, 0.0)
        assert state == ("alive" if second < 23 else "unmanaged") or second < 25
    node.learn([ListedPeer(peer, peer, peer, peer, "dead")])
    assert node.membership.state(peer, 80.0, 0.0) == "dead"


def test_a_peer_whose_verwalter_was_just_heard_is_alive_whatever_cantal_says() -> None:
    made = world(2)
    live_until(made, 20)
    membership = made.leaders()[0].node.membership
    (peer,) = membership.members.values()
    membership.learn([ListedPeer(peer.id, peer.hostname, peer.name, peer.address, "unconfirmed")], 30.0, 0)
    assert membership.alive_hostnames(30.0) == set()
    membership.hear(peer.id, 31.0)
    assert membership.alive_hostnames(33.9) == {peer.hostname}
    assert membership.alive_hostnames(34.1) == set()


def test_a_node_finds_silent_peers_without_a_leader() -> None:
    def peer(id, state, hostname=None):
        return ListedPeer(id, hostname or id, id, id, state)

    membership = Membership("aa", Settings(), [Member(id="bb", hostname="bb", name="bb", address="bb", last_heard=0)])
    assert membership.silent_hostnames(0.0) == set(), "cantal has not responded yet"
    peers = [peer("cc", "dead"), peer("dd", "suspect"), peer("ee", "dead", "replaced"), peer("ff", "alive", "replaced")]
    for second in range(10):
        membership.learn(peers, second, 0)
        assert membership.silent_hostnames(second) == ({"cc"} if second < Settings().node_suspect else {"bb", "cc"})
    membership.hear("cc", 9.0)
    assert membership.silent_hostnames(9.0) == {"bb"}
    assert membership.silent_hostnames(100.0) == set(), "cantal is down"


def test_peers_that_cantal_calls_alive_respond() -> None:
    made = world(1)
    live_until(made, 5)
    (machine,) = made.machines.values()
    peers = [f"{number:08x}" for number in range(100, 600)]
    machine.node.learn([ListedPeer(id, id, id, None, "alive") for id in peers])
    made.clock.run_until(200)
    machine.node.learn([ListedPeer(id, id, id, None, "alive") for id in peers])
    assert len(machine.node.membership.responsive) == 500


# Defects that had survived because the simulation was of a copy.


def test_a_new_leader_announces_no_schedule_before_its_first_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its first ping used to name the schedule it had from before, and rolled the whole cluster back."""
    made = world(3)
    (leader,) = live_until(made, 20)
    pings: dict[str, list[Any]] = {}
    send = made.watch.sent

    def listen(machine: Machine, packet: bytes) -> None:
        said = decode(packet, None)
        if isinstance(said.message, Ping):
            pings.setdefault(name(machine), []).append(said.schedule)
        send(machine, packet)

    monkeypatch.setattr(made.watch, "sent", listen)
    made._happen(Event(at=20, crash=(leader,)))
    (new,) = live_until(made, 40)
    assert pings[new][0] is None
    assert pings[new][-1].origin == node_id(new)


def test_no_vote_leaves_before_it_is_on_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a full disk the first vote was held back, but not its repetition."""
    made = world(3)
    live_until(made, 20)
    sick = next(machine for machine in made.machines.values() if not machine.leads)

    def full(_state: ElectionState) -> None:
        raise StorageError("election.json: No space left on device")

    monkeypatch.setattr(sick, "write_election", full)
    votes = []
    send = made.watch.sent

    def listen(machine: Machine, packet: bytes) -> None:
        if machine is sick and isinstance(decode(packet, None).message, Vote):
            votes.append(packet)
        send(machine, packet)

    monkeypatch.setattr(made.watch, "sent", listen)
    made._happen(Event(at=20, crash=tuple(map(name, made.leaders()))))
    made.clock.run_until(40)
    assert not votes
    assert "No space left" in sick.node.errors["disk"]


def test_between_two_leaders_of_one_epoch_a_node_stays_with_the_one_it_has() -> None:
    """Where a minority may lead and two leaders cannot reach each other, it used to change sides with every ping."""
    made = world(3, minority=True)
    (leader,) = live_until(made, 20)
    one, other = [machine.node for machine in made.machines.values() if name(machine) != leader]
    one.receive(
        encode(packet(Ping(one.election.epoch), sender=other.identity.id, sealed=False), None), other.identity.id
    )
    assert one.election.leader == node_id(leader)


def test_a_ping_that_was_overtaken_brings_no_old_schedule_back() -> None:
    made = world(3)
    live_until(made, 20)
    (leader,) = made.leaders()
    first = leader.node.transport.owned
    assert first is not None
    leader.publish({*first.data["facts"], "newer"}, [first])
    made.clock.run_until(22)
    follower = next(machine.node for machine in made.machines.values() if machine is not leader)
    newest = follower.transport.stable
    assert newest is not None
    assert first.key in newest.ancestors
    assert follower.transport.announced(leader.id, first.stamp, made.clock.now) == []
    assert follower.transport.stable == newest


def test_an_ancestor_is_no_parent_however_slow_the_clock() -> None:
    """The schedule of a leader whose clock was behind was older than its own ancestor."""
    made = world(3)
    live_until(made, 20)
    (leader,) = made.leaders()
    first = leader.node.transport.owned
    assert first is not None
    child = Envelope(
        hash=hash_of({"facts": ["x"]}), timestamp=first.timestamp - 60_000, origin=first.origin, epoch=first.epoch,
        ancestors=ancestors_of([first]), data={"facts": ["x"]},
    )  # fmt: skip
    parents, left_out = true_parents(child, [first])
    assert (parents, left_out) == ((child,), [first])


# Packets.

KEYS = ClusterKeys.parse("11" * 32, "keys").purpose("election")


PING = Ping(7)


def packet(
    message: Any = PING, *, boot: bytes = b"bootboot", seq: int = 1, sender: str = "aa" * 16, sealed: bool = True
) -> Packet:
    return Packet(
        sender=sender, message=message, cluster="simulated", boot=boot, seq=seq, schedule=None, errors=0, sealed=sealed
    )


@pytest.mark.parametrize("message", [Ping(3), Pong(4), Vote(5, "bb" * 16)])
def test_packets_come_back_as_they_were(message: Any) -> None:
    sealed = encode(packet(message), KEYS)
    assert decode(sealed, KEYS) == packet(message)
    assert len(sealed) < 512


def test_packets_that_are_none() -> None:
    good = encode(packet(), KEYS)
    altered = good[:5] + bytes([good[5] ^ 1]) + good[6:]
    for bad in (b"", b"\x01", b"x" * 600, good[:-1], altered, encode(packet(), None)):
        with pytest.raises(BadPacket):
            decode(bad, KEYS)


def test_a_packet_of_a_former_life_does_not_reset_the_window_of_the_next() -> None:
    """Two boots of one sender used to reset each other's window, so that each packet could be sent again."""
    window = ReplayWindow()
    first, second = packet(boot=b"life-one", seq=5), packet(boot=b"life-two", seq=9)
    assert window.accept(first, 7)
    assert window.accept(second, 7)
    assert not window.accept(first, 7)
    assert not window.accept(second, 7)
    assert not window.accept(packet(Ping(6), boot=b"life-new"), 7)
    assert window.accept(packet(Ping(6), boot=b"life-new"), 6), "a machine that was installed anew"


def test_forged_packets_are_counted_and_change_nothing() -> None:
    made = world(3)
    (leader,) = live_until(made, 20)
    node: Node = made.machines[node_id(leader)].node
    node.cluster_keys = ClusterKeys.parse("11" * 32, "keys")
    forged = encode(packet(Ping(1_000_000), sender=node_id("n2") if leader != "n2" else node_id("n3")), None)
    node.receive(forged, node_id("n2"))
    assert isinstance(node.election.state, Leader)
    assert node.election.epoch < 1_000_000
    assert sum(node.bad_packets.values()) == 1


def test_a_clone_is_reported_but_not_an_own_packet_that_was_sent_to_a_former_id() -> None:
    made = world(2)
    live_until(made, 20)
    machine, former = made.machines.values()
    own = encode(packet(sender=machine.id, sealed=False), None)
    machine.node.receive(own, former.id)
    assert "packets" not in machine.node.errors
    machine.node.receive(own, "192.0.2.9")
    assert machine.node.errors["packets"] == f"machine id {machine.id} is also used by 192.0.2.9"
    for silent_s, lasts in ((59, True), (61, False)):
        machine.node.errors.expire(machine.node.outside.now() + silent_s)
        assert ("packets" in machine.node.errors) == lasts


def test_no_single_packet_ends_all_elections() -> None:
    """Without a key one with the highest epoch there is left none for those who believed it."""
    made = world(3)
    live_until(made, 20)
    one, other, _ = made.machines.values()
    for liar, machine in ((one, other), (other, one)):
        lie = encode(packet(Ping(EPOCH_MAX), sender=liar.id, sealed=False), None)
        machine.node.receive(lie, liar.id)
    assert len(live_until(made, 60)) == 1


def test_junk_fills_no_counters() -> None:
    """Without a key each packet of junk could add a counter of its own."""
    made = world(1)
    live_until(made, 5)
    (machine,) = made.machines.values()
    rng = random.Random(1)
    for number in range(3000):
        machine.node.receive(rng.randbytes(1 + number % 60), f"10.0.{number // 250}.{number % 250}")
    assert len(machine.node.bad_packets) < 20
