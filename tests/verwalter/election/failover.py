"""A leader's death in a large cluster, with nothing but the real election cores, so that 1,000 nodes stay cheap.

Unlike the full simulation, this one charges for the time that matters at that size: a vote is synced to disk before it
is sent, and a broadcast leaves one packet after another.
"""

import random
from functools import partial

from manor.verwalter.election import messages
from manor.verwalter.election.leader_election import Election, View
from manor.verwalter.settings import ElectionTimes
from tests.simulation.network import Clock, Network

FSYNC_S = (0.002, 0.01)
SEND_S = 20e-6


class Voter:
    def __init__(self, id, everyone, network):
        self.id, self.network = id, network
        self.view = View(id, everyone - {id}, everyone - {id}, fresh_since=0.0)
        self.peers = sorted(self.view.peers)
        self.election = Election(id, ElectionTimes(), random.Random(network.rng.random()), 0.0)
        self.busy_until, self.wakes_at = 0.0, float("inf")
        network.attach(id, self.receive)

    def receive(self, message, source):
        self.perform(self.election.receive(message, source, self.network.clock.now, self.view))

    def wake(self, planned):
        if planned == self.wakes_at:
            self.wakes_at = float("inf")
            self.perform(self.election.tick(self.network.clock.now, self.view))

    def perform(self, actions):
        self.busy_until = max(self.busy_until, self.network.clock.now)
        for action in actions:
            match action:
                case messages.Persist():
                    self.busy_until += self.network.rng.uniform(*FSYNC_S)
                case messages.PingAll(epoch):
                    self.send(messages.Ping(epoch), self.peers)
                case messages.VoteAll(epoch, answered):
                    self.send(messages.Vote(epoch, self.id), [peer for peer in self.peers if peer not in answered])
                case messages.Confirm(epoch, target):
                    self.send(messages.Vote(epoch, target), [target])
                case messages.SendPong(epoch, leader):
                    self.send(messages.Pong(epoch), [leader])
        if self.election.wake_at < self.wakes_at:
            self.wakes_at = self.election.wake_at
            self.network.clock.at(self.wakes_at, partial(self.wake, self.wakes_at))

    def send(self, message, targets):
        for target in targets:
            self.busy_until += SEND_S
            self.network.clock.at(self.busy_until, partial(self.network.send, self.id, target, message))


def failover_s(nodes, seed, link, within_s):
    """Return the time from the leader's last heartbeat until all nodes follow one new leader; infinite if too long."""
    clock, rng = Clock(), random.Random(seed)
    network = Network(clock, rng, link)
    dead, *others = ids = [f"{number:08x}" for number in range(nodes)]
    voters = [Voter(id, frozenset(ids), network) for id in others]
    for voter in voters:  # the last heartbeat
        voter.receive(messages.Ping(1), dead)
    while clock.now < within_s:
        clock.run_until(clock.now + 0.01)
        leaders = {voter.election.leader for voter in voters}
        if len(leaders) == 1 and leaders.isdisjoint((dead, None)):
            return clock.now
    return float("inf")
