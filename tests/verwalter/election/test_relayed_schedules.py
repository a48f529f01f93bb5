"""Which schedules a node takes from a peer that is not its leader."""

import random

import pytest

from manor.model.schedule import Envelope, ancestors_of, hash_of
from manor.verwalter.election.replication import Adopt, Replicator


def schedule(number, *parents):
    data = {"vars": {"number": number}}
    return Envelope(
        hash=hash_of(data), timestamp=number, epoch=1, origin="leader", ancestors=ancestors_of(parents), data=data
    )


OLD = schedule(1)
KNOWN, RIVAL = schedule(2, OLD), schedule(3, OLD)
NEXT = schedule(4, KNOWN)
NEWEST = schedule(5, NEXT)


@pytest.fixture
def node():
    return Replicator("own", random.Random(1), KNOWN)


def test_only_the_known_schedule_and_its_descendants_are_taken(node):
    assert node.relayed(OLD) == node.relayed(RIVAL) == []
    assert node.relayed(KNOWN) == [Adopt(KNOWN, is_new=False)]
    assert node.relayed(NEWEST) == [Adopt(NEWEST, is_new=True)]
    assert (node.last_known, node.stable) == (NEWEST, None)


def test_a_leader_and_a_follower_with_its_schedule_take_none(node):
    node.leads(["peer"], 0)
    assert node.relayed(NEXT) == []
    node.follows("leader", 1)
    node.announced("leader", KNOWN.stamp, 1)
    assert node.relayed(NEXT) == []


def test_a_slow_download_from_the_leader_does_not_undo_it(node):
    node.follows("leader", 0)
    node.announced("leader", NEXT.stamp, 0)
    node.relayed(NEWEST)
    assert node.fetched(NEXT, "leader", 1) == []
    node.announced("leader", NEWEST.stamp, 2)
    assert node.stable == NEWEST
