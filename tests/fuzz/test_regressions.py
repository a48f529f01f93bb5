"""Inputs that once broke a property of the fuzz targets."""

import random

import cbor2
import msgspec
import pytest

from manor.cantal.fanout.messages import CorruptData, decode_request
from manor.cantal.gossip.codec import Codec, Refusal, encode_payload
from manor.cantal.gossip.core import Gossip
from manor.cantal.gossip.messages import News, Packet, Send
from manor.cantal.integrations.statsd import Statsd, StatsdConfig
from manor.deploy.compose.parser.interpolation import interpolate
from manor.verwalter.election import messages
from tests.fuzz import election, gossip, statsd
from tests.fuzz.mutations import shared_references

PING = messages.encode(messages.Packet("02", messages.Ping(1), "a\nforged", bytes(8), 1), None)


def test_a_stored_gossip_member_whose_clock_was_set_back_can_decode_the_reply():
    one, other = (Gossip(one, "c", now=0, wall_ms=gossip.WALL_MS, rng=random.Random(1)) for one in gossip.RECORDS[:2])
    one.restore([msgspec.structs.replace(other.record, incarnation=gossip.WALL_MS + 1000)], [], 0)
    (ping,), codec = other.join(one.record.addresses[0], 0), Codec(None)
    for action in one.receive(ping.packet, other.record.addresses[0], 0):
        if isinstance(action, Send):
            other.receive(codec.decode(codec.encode(action.packet)), ping.target, 0)
    assert other.record.incarnation > gossip.WALL_MS + 1000


def test_a_gossip_entry_with_the_age_of_a_report_that_it_lacks_is_refused():
    packet = Packet(cluster="c", sender=gossip.IDS[1], start=1, counter=1, body=News(), records=(gossip.ENTRIES[0],))
    document, codec = cbor2.loads(encode_payload(packet)), Codec(gossip.KEYS)
    header = codec.encode(packet)[:5]

    def decoded():
        return codec.decode(header[:4] + gossip.KEYS.seal(header, cbor2.dumps(document)))

    assert decoded() == packet
    document["r"][0][4] = None
    assert decoded() is Refusal.BAD_PACKET


def test_election_packets_with_shared_references_are_not_decoded():
    body = cbor2.loads(PING[2:]) | {"extra": shared_references(2)}
    with pytest.raises(messages.BadPacket, match="a tag"):
        messages.decode(PING[:2] + cbor2.dumps(body), None)


def test_cluster_queries_with_shared_references_are_not_decoded():
    with pytest.raises(CorruptData, match="a tag"):
        decode_request(cbor2.dumps(shared_references(2)))


def test_an_election_packet_cannot_forge_a_log_line(caplog):
    election.Machine("01", None, []).node.receive(PING, "02")
    assert r"a\nforged" in caplog.text


@pytest.mark.parametrize(
    "lines",
    ["a:1e308:1e308|c", "a:0|c|@1e-320", "a:1:x|c", "a:1|c|#:v", "a:1|c|#1:v", "a:1|c a:1|g", "a:1|h a.sum:1|c",
     "a_count:1|g a:1|h", "a:1|h|#le:1 a:1|h|#le:2"],
)  # fmt: skip
def test_statsd_publishes_only_valid_series(lines):
    statsd.check((lines.split(), "", []))


def test_statsd_limits_tags_and_frees_expired_series():
    listener = Statsd("job", StatsdConfig(expire=1))
    with pytest.raises(ValueError):
        listener.take(f"a:1|c|#{statsd.MANY_TAGS}", 0)
    listener.take("a:1|c", 0)
    listener.publish(2)
    listener.take("a:7|g", 2)
    assert list(statsd.published(listener).values()) == [7]


def test_the_message_of_a_required_variable_is_one_short_line():
    with pytest.raises(ValueError, match=r"; set it x{,1000}$"):
        interpolate("${A?set\nit $BIG}", {"BIG": "x" * 100_000}, print)
