"""Three election nodes whose packets are altered in flight, with a correct seal."""

import random
from collections import deque

import msgspec
from hypothesis import strategies as st

from manor.http.trust.keys import ClusterKeys
from manor.model.schedule import Stamp
from manor.verwalter.election import messages as m
from manor.verwalter.election.membership import ListedPeer
from manor.verwalter.election.node import Node
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Identity, Settings
from manor.verwalter.storage import ElectionState
from tests.fuzz.mutations import EDITS, SPLICES, edit_cbor, splice

KEYS = ClusterKeys([bytes(32)])
IDS = ["01", "02", "03", "04"]  # the last one never runs, and is not listed
MESSAGES = [one for epoch in (1, 2, 3, 9) for one in (m.Ping(epoch), m.Pong(epoch), *(m.Vote(epoch, id) for id in IDS))]
FIELDS = st.one_of(
    st.just({}),
    st.sampled_from([{"message": message} for message in MESSAGES]),
    st.sampled_from([{"schedule": Stamp(int(id), id * 32, id)} for id in IDS]),
)
CASES = st.tuples(st.booleans(), st.lists(st.tuples(FIELDS, EDITS, SPLICES), min_size=8, max_size=40))
STEPS = 200


class Machine:
    """The disk and environment of one node."""

    def __init__(self, id, keys, wire):
        self.id, self.wire, self.time, self.stored, self.downloads = id, wire, 0.0, ElectionState(), []
        self.node = Node(Identity(id, id, id, "c", id, 1), Settings(), self, self, random.Random(id), Errors(), keys)
        self.node.may_schedule = True

    def advance(self, now):
        self.time = now
        self.node.learn([ListedPeer(id, id, id, id, "alive") for id in IDS[:3] if id != self.id])
        downloads, self.downloads = self.downloads, []
        for order in downloads:
            self.node.fetch_failed(order, "not found")
        if self.node.wake_at() <= now:
            self.node.tick()

    def now(self):
        return self.time

    def wall_ms(self):
        return int(self.time * 1000)

    def send(self, address, data):
        packet = m.decode(data, self.node.packet_keys)  # whatever it has heard, peers accept what it sends
        if isinstance(packet.message, m.Vote):
            assert packet.message == m.Vote(self.stored.epoch, self.stored.voted_for), "a vote that is not on disk"
        self.wire.append((address, packet))

    def fetch(self, order, _address):
        self.downloads.append(order)

    def read_election(self):
        return self.stored, None

    def read_schedule(self):
        return None, None

    def write_election(self, state):
        assert state.epoch >= self.stored.epoch
        assert state.epoch > self.stored.epoch or self.stored.voted_for in (None, state.voted_for), "a second vote"
        self.stored = msgspec.json.decode(msgspec.json.encode(state), type=ElectionState)

    changed = leadership_begins = leadership_ends = lambda *_: None


def check(case):
    changes, wire, now = deque(case[1]), deque(), 0.0
    machines = {id: Machine(id, KEYS if case[0] else None, wire) for id in IDS[:3]}
    for _ in range(STEPS):
        if not wire:
            now = max(now + 0.1, min(now + 1, *(machine.node.wake_at() for machine in machines.values())))
            for machine in machines.values():
                machine.advance(now)
            continue
        address, packet = wire.popleft()
        node = machines[address].node
        for data in altered(node.packet_keys, packet, *changes.popleft()) if changes else ():
            check_codec(data, node.packet_keys)
            node.receive(data, packet.sender)
        node.receive(m.encode(packet, node.packet_keys), packet.sender)
    assert len(changes) < len(case[1]), "no election took place"
    assert len(wire) < 20, "a packet storm"


def altered(keys, packet, fields, edits, splices):
    packet = msgspec.structs.replace(packet, **fields)
    data, payload = m.encode(packet, keys), edit_cbor(m.encode(packet, None)[2:], edits, [*map(bytes.fromhex, IDS)])
    for plain in (splice(payload, splices), payload):
        yield data[:2] + (keys.seal(data[:2], plain) if keys else plain)
    yield splice(data, splices)


def check_codec(data, keys):
    try:
        packet = m.decode(data, keys)
    except m.BadPacket as error:
        assert str(error).isprintable(), "it is logged as one line"
        return
    if not isinstance(packet.message, m.Pong):
        packet = msgspec.structs.replace(packet, errors=0)
    assert m.decode(m.encode(packet, keys), keys) == packet
