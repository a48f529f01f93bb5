"""Three gossip cores whose packets are altered in flight, with a correct seal or checksum."""

import random
from collections import deque

import crc32c
import msgspec
from hypothesis import strategies as st

from manor.cantal.gossip import messages as m
from manor.cantal.gossip.codec import Codec, Refusal, encode_payload
from manor.cantal.gossip.core import Gossip
from manor.http.trust.keys import ClusterKeys
from tests.fuzz.mutations import EDITS, SPLICES, edit_cbor, splice

KEYS = ClusterKeys([bytes(32)]).purpose("gossip")
WALL_MS = 1_800_000_000_000
IDS = [bytes([number * 60]) * 16 for number in range(4)]  # the last one never runs
RECORDS = [m.Record(id, WALL_MS, (f"192.0.2.{id[0]}:1",), "host", "node", 1, "1") for id in IDS]
REPORT = m.Report(50, 1, 1, ((IDS[0], 1),))
RANKS = [m.rank_of(WALL_MS + more, state) for more in (0, 1) for state in m.State if state]
UPDATES = [m.Update(id, rank, IDS[2]) for id in IDS for rank in RANKS]
ENTRIES = [m.Entry(record, rank, 1, REPORT, 1, 1) for record in RECORDS for rank in RANKS]
BODIES = [
    m.Ping(1, RECORDS[1], REPORT, IDS[0], (IDS[2], 1)),
    m.Pong(1, RECORDS[1], REPORT),
    m.PingReq(1, IDS[2], RECORDS[2].addresses, 100),
    m.IndirectPong(1, IDS[2], True, 1),
    m.Nack(1, IDS[2]),
    m.SyncRequest(b"", IDS[3]),
    m.SyncPage(b"", b"", (ENTRIES[-5],), IDS[1], 100),
    m.Digest((1,) * 64),
    m.DigestDiff(tuple(UPDATES[::7])),
    m.News(),
    m.Leave(WALL_MS),
]
FIELDS = st.one_of(
    st.just({}),
    st.sampled_from([{"body": body} for body in BODIES]),
    st.sampled_from([{"updates": (update,)} for update in UPDATES]),
    st.sampled_from([{"records": (entry,)} for entry in ENTRIES]),
    st.sampled_from([{"your_rank": rank, "wanted": tuple(IDS)} for rank in RANKS]),
)
CASES = st.tuples(st.booleans(), st.lists(st.tuples(FIELDS, EDITS, SPLICES), min_size=8, max_size=40))
RUN_S = 12  # past the suspicion timeout and the first upkeep
STEPS_MAX = 5000


def check(case):
    sealed, changes = case[0], deque(case[1])
    codec, now = Codec(KEYS if sealed else None), 0.0
    cores = {
        record.addresses[0]: Gossip(record, "c", now=now, wall_ms=WALL_MS, rng=random.Random(record.id), sealed=sealed)
        for record in RECORDS[:3]
    }
    first, *others = cores
    pending = deque((address, action) for address in others for action in cores[address].join(first, now))
    for _ in range(STEPS_MAX):
        if not pending:
            now, address = min((max(now, core.wake_at), address) for address, core in cores.items())
            if now > RUN_S:
                return
            pending += ((address, action) for action in cores[address].tick(now))
            cores[address].links(now)
            continue
        source, action = pending.popleft()
        if isinstance(action, m.Send):
            packet = codec.decode(codec.encode(action.packet))
            assert isinstance(packet, m.Packet), f"peers would reject {action.packet}"
            if changes:
                packet = altered(codec, packet, *changes.popleft())
            if action.target in cores:
                pending += ((action.target, one) for one in cores[action.target].receive(packet, source, now))
    raise AssertionError("a packet storm")


def altered(codec, packet, fields, edits, splices):
    """Return the most altered version that the codec accepts."""
    packet = msgspec.structs.replace(packet, **fields)
    datagram, payload = codec.encode(packet), edit_cbor(encode_payload(packet), edits, IDS)
    assert codec.decode(splice(datagram, splices)) in (packet, *Refusal)
    for plain in (splice(payload, splices), payload):
        body = KEYS.seal(datagram[:5], plain) if codec.keys else crc32c.crc32c(plain).to_bytes(4) + plain
        if not isinstance(decoded := codec.decode(datagram[:4] + body), Refusal):
            assert codec.decode(codec.encode(decoded)) == decoded
            return decoded
    return packet
