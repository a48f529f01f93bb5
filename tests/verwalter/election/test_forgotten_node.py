"""A forgotten node follows the leader, whatever epoch it reached alone."""

import random
from unittest.mock import Mock

from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.node import Node
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Identity, Settings
from manor.verwalter.storage import Storage
from tests.verwalter.election.test_recovery import adopt

FORGOTTEN = {"b": 5, "bb": 5}


class Pair:
    """Two nodes on one clock. The address of each is its host name."""

    def __init__(self, directory):
        self.now, self.packets = 0.0, []
        self.nodes = {name: self._start(name, directory / name) for name in "ab"}

    def _start(self, name, directory):
        def send(address, packet):
            self.packets.append((name, address, packet))

        (disk := Storage(directory)).prepare()
        outside = Mock(now=lambda: self.now, wall_ms=lambda: 0, send=send)
        node = Node(Identity(2 * name, name, name, "", name, 1), Settings(), disk, outside, random.Random(1), Errors())
        node.may_schedule = True
        return node

    def run(self, seconds, *, connected):
        for _ in range(10 * seconds):
            self.now += 0.1
            for name, other in ("ab", "ba"):
                self.nodes[name].learn([ListedPeer(2 * other, other, other, other, "alive")])
                self.nodes[name].tick()
            sent, self.packets = self.packets, []
            for source, target, packet in sent if connected else ():
                self.nodes[target].receive(packet, source)


def test_it_follows_although_it_learnt_of_its_removal_without_a_leader(tmp_path):
    pair = Pair(tmp_path)
    leader, forgotten = pair.nodes.values()
    adopt(leader, forgotten=FORGOTTEN)
    pair.run(20, connected=False)
    adopt(forgotten, forgotten=FORGOTTEN)
    pair.run(8, connected=False)  # its last election ends
    assert leader.is_leader and forgotten.election.epoch > leader.election.epoch

    pair.run(12, connected=True)

    assert forgotten.election.leader == "aa"
    assert leader.is_leader and leader.election.counts["became_leader"] == 1


def test_a_member_that_is_no_candidate_does_the_same(tmp_path):
    pair = Pair(tmp_path)
    leader, member = pair.nodes.values()
    member.may_schedule = False
    pair.run(10, connected=True)
    assert member.election.leader == "aa"
    member.election.epoch += 5  # from a candidate that has died since

    pair.run(12, connected=True)

    assert leader.is_leader and member.election.leader == "aa"
