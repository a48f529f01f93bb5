"""The alerting core on top of simulated gossip, with seeded crashes, partitions and delivery failures."""

import contextlib
import gc

import pytest

from manor.cantal.alerting.alerts import Alert, RuleState, advance
from manor.cantal.alerting.config import AlertsConfig
from manor.cantal.alerting.failover import Replica
from manor.cantal.alerting.outbox import WAITS_MAX, NotificationLog, Outbox, Policy
from manor.cantal.alerting.rules import Rule
from manor.cantal.alerting.service import is_settling
from manor.cantal.fanout.cluster import Member
from manor.cantal.gossip.messages import state_of
from tests.cantal.gossip.simulated_cluster import World, address_of
from tests.simulation_size import seeds

POLICY = Policy(AlertsConfig().group_wait, AlertsConfig().repeat_interval)
RULES = {"down": Rule(alert="Down", expr="x"), "slow": Rule(alert="Slow", expr="x", for_s=60)}


class Simulation:
    """Nodes are named by rank: node 0 has the lowest id."""

    def __init__(self, seed, size):
        self.world = World(seed)
        self.world.start_converged_apart(size)
        self.numbers = sorted(range(size), key=self.world.id_of)
        self.ranks = {self.world.id_of(number): rank for rank, number in enumerate(self.numbers)}
        self.replicas, self.messages, self.offline, self.slow = {}, [], set(), set()
        for rank in range(size):
            self._start_replica(rank)
        self.run(5 + seed % 10)

    def _start_replica(self, rank):
        offset = self.world.rng.uniform(0, 1e6)  # every machine has its own monotonic clock
        replica = Replica(str(offset), clock := lambda: self.world.clock.now + offset)
        replica.configure(RULES, {"mail": POLICY})
        self.replicas[rank] = replica, clock

    def kill(self, *ranks):
        for rank in ranks:
            self.world.kill(self.numbers[rank])
            del self.replicas[rank]

    def start(self, rank):
        node = self.world.start(self.numbers[rank])
        for other in self.replicas:
            node.join(self.numbers[other])
        self._start_replica(rank)

    def address(self, rank):
        return address_of(self.numbers[rank])

    def run(self, seconds):
        """Return the messages sent meanwhile, as (sender, firing, resolved)."""
        before = len(self.messages)
        for _ in range(seconds):
            self.world.run(1)
            for rank in self.world.rng.sample(list(self.replicas), len(self.replicas)):
                self._step(rank, round(self.world.clock.now) + rank)
        return self.messages[before:]

    def _step(self, rank, second):
        (replica, clock), table = self.replicas[rank], self.world.nodes[self.numbers[rank]].core.members
        members = [
            Member(
                self.ranks[table.directory.ids[slot]],
                "",
                "",
                state_of(table.ranks[slot]).name.lower(),
                self.world.clock.now - table.since[slot],
            )
            for slot in table
        ]
        if second % 2 == 0:
            election, reply = replica.elect(one.id for one in members if one.available and one.id < rank), None
            with contextlib.suppress(StopIteration):
                while poll := election.send(reply):
                    is_up = poll.peer in self.replicas and self.world.network.reaches(
                        *map(self.address, (rank, poll.peer))
                    )
                    reply = self.replicas[poll.peer][0].serve(poll.handover) if is_up else None
        if replica.is_leader and second % 5 == 0:
            for key, names in {"down": [one.id for one in members if one.state == "dead"], "slow": self.slow}.items():
                results = [Alert(name, clock()) for name in names]
                replica.rules[key] = RuleState(
                    advance(RULES[key], replica.rules[key].alerts, results, clock(), lambda _: False)
                )
        replica.track()
        outbox = replica.outboxes["mail"]
        if replica.sends_to and (message := outbox.due(clock(), more_expected=is_settling(members, POLICY.wait_s))):
            if rank in self.offline:
                outbox.failed(clock())
            else:
                outbox.delivered(message, clock())
                self.messages.append(
                    (rank, *({a.labels for a in message if a.state == s} for s in ("firing", "resolved")))
                )


@pytest.fixture(params=[pytest.param(seed, marks=pytest.mark.simulate) for seed in seeds(50, 5, 1)])
def seed(request):
    yield request.param
    gc.enable()  # World disables it


def test_a_dead_leader_is_reported_once_and_resolves_its_own_alert(seed):
    cluster = Simulation(seed, 4)
    cluster.kill(0)
    assert cluster.run(30) == [(1, {0}, set())]
    assert cluster.run(60) == []
    cluster.start(0)
    assert cluster.run(90) == [(0, set(), {0})]


@pytest.mark.parametrize("size", [23, 40])
def test_twenty_dead_machines_are_one_message(seed, size):
    cluster = Simulation(seed, size)
    dead = set(cluster.world.rng.sample(range(size), 20))
    cluster.kill(*dead)
    assert cluster.run(120) == [(min(cluster.replicas), dead, set())]


def test_both_sides_of_a_partition_report_and_everything_resolves(seed):
    cluster = Simulation(seed, 5)
    cluster.world.network.split(*([cluster.address(rank) for rank in side] for side in ((0, 1), (2, 3, 4))))
    assert sorted(cluster.run(60)) == [(0, {2, 3, 4}, set()), (2, {0, 1}, set())]
    cluster.world.network.heal()
    messages = cluster.run(180)
    assert set().union(*(resolved for _, _, resolved in messages)) == set(range(5))
    assert messages[-1][:2] == (0, set())


def test_restarts_keep_timers_and_do_not_repeat_notifications(seed):
    cluster = Simulation(seed, 3)
    cluster.slow.add("disk")
    for expected in ([], [(0, {"disk"}, set())], []):
        assert cluster.run(45) == expected
        cluster.kill(0)
        cluster.start(0)


def test_the_next_agent_sends_when_the_leader_cannot(seed):
    cluster = Simulation(seed, 5)
    cluster.offline = {0, 1}
    cluster.kill(4)
    assert cluster.run(90) == [(2, {4}, set())]


def test_after_random_faults_the_receiver_knows_the_truth(seed):
    cluster = Simulation(seed, 6)
    rng = cluster.world.rng
    for _ in range(12):
        rank = rng.randrange(5)
        (cluster.kill if rank in cluster.replicas else cluster.start)(rank)
        cluster.offline = set(rng.sample(range(6), rng.randrange(7)))
        cluster.run(rng.randrange(3, 30))
    cluster.offline = set()
    cluster.run(150)
    assert cluster.messages[-1][1] == set(range(6)) - cluster.replicas.keys()
    assert cluster.run(60) == []


@pytest.mark.parametrize("send_resolved", [True, False])
@pytest.mark.parametrize("leader_is_stale", [True, False])
def test_an_alert_that_only_a_stale_log_has_announced_is_sent_again(leader_is_stale, send_resolved):
    alert = Alert((), 0, fired_at=0)
    stale, current = NotificationLog({(): alert}, sent_at=1), NotificationLog(sent_at=2)
    own, handed_over = (stale, current) if leader_is_stale else (current, stale)
    own.merge(handed_over)
    successor = NotificationLog()
    successor.merge(own.shifted(0))
    outbox, sent = Outbox(Policy(1, 1000, send_resolved), successor), []
    for now in range(3, 100):
        outbox.track({(): alert}, now)
        if message := outbox.due(now):
            outbox.delivered(message, now)
            sent.append((now, message))
    assert sent == [(3 + WAITS_MAX, [alert])]


def test_for_and_keep_firing_for():
    """`x`: the expression matches; `?`: the node is missing. States by first letter."""
    rule, alerts, states = Rule(alert="A", expr="x", for_s=2, keep_firing_for=2), {}, ""
    for now, event in enumerate("xx-xxx-x???---"):
        alerts = advance(rule, alerts, [Alert((), now)] * (event == "x"), now, lambda _, event=event: event == "?")
        states += alerts[()].state[0] if alerts else "-"
    assert states == "pp-ppffffffff-"


@pytest.mark.parametrize(
    ("events", "send_resolved", "expected"),
    [
        ("x" * 25, True, [(1, "firing"), (21, "firing")]),
        ("xx--xx------", True, [(1, "firing"), (11, "resolved")]),
        ("xx--xx------xx", False, [(1, "firing"), (13, "firing")]),
        ("x--", False, [(1, "resolved")]),
    ],
)
def test_repeats_flapping_and_brief_alerts(events, send_resolved, expected):
    outbox, alerts, sent = Outbox(Policy(1, 20, send_resolved)), {}, []
    for now, event in enumerate(events):
        alerts = advance(RULES["down"], alerts, [Alert((), now)] * (event == "x"), now, lambda _: False)
        outbox.track(alerts, now)
        if message := outbox.due(now):
            outbox.delivered(message, now)
            sent.append((now, message[0].state))
    assert sent == expected
