"""For how long a survivor leaves out the members that a recovery gave up."""

import random
from unittest.mock import Mock

import pytest

from manor.model.schedule import Envelope, ancestors_of, hash_of
from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.node import Node
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Identity, Settings
from manor.verwalter.storage import Storage

PEERS = [ListedPeer(2 * name, name, name, None, "alive") for name in "bc"]
B, C = {"b": 5, "bb": 5}, {"c": 5, "cc": 5}
LONG_AGO = {"b": 1, "bb": 1}


def adopt(node, **cluster):
    data, parents = {"state": {"_cluster": cluster}}, list(filter(None, [node.transport.last_known]))
    envelope = Envelope(
        hash=hash_of(data), timestamp=1, epoch=1, origin="dd", ancestors=ancestors_of(parents), data=data
    )
    node.relayed(envelope)
    assert node.transport.last_known is envelope


@pytest.fixture
def survivor(tmp_path):
    (disk := Storage(tmp_path)).prepare()
    identity, outside = Identity("aa", "a", "a", "", "127.0.0.1", 1), Mock(now=lambda: 0.0, wall_ms=lambda: 0)
    node = Node(identity, Settings(), disk, outside, random.Random(1), Errors())
    node.learn(PEERS)
    adopt(node, admitted=LONG_AGO)
    node.give_up(["b", "c"])
    return node


@pytest.mark.parametrize("skips_a_schedule", [False, True])
def test_an_admission_right_after_the_recovery_is_not_undone(survivor, skips_a_schedule):
    if not skips_a_schedule:
        adopt(survivor, forgotten=B | C)
    adopt(survivor, forgotten=C, admitted=B)
    assert not survivor.given_up, "its next round as leader would forget them again"
    survivor.learn(PEERS)
    assert survivor.membership.known == {"bb"}


def test_an_earlier_admission_does_not_undo_the_recovery(survivor):
    adopt(survivor, admitted=LONG_AGO, forgotten={})
    survivor.learn(PEERS)
    assert (survivor.given_up, survivor.membership.known) == ({*B, *C}, set())
