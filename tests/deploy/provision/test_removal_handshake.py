"""Which handshakes announce a removal. system/test_public_network.py uses real WireGuard."""

import base64
import re

import pytest

from manor.deploy.provision import removal_handshake
from manor.deploy.provision.record import Member, Record, Settings, with_member, without_member
from manor.deploy.provision.sealed_record import public_node_key
from manor.deploy.provision.wireguard_peer import WireguardPeer

PRIVATE = b"b" * 32
PUBLIC = base64.b64encode(bytes.fromhex(public_node_key(PRIVATE))).decode()
A = Member(login="a", address="", wireguard=WireguardPeer(address="", public_key="A", endpoint="192.0.2.1:51821"))
B = Member(login="b", address="", node_key=public_node_key(PRIVATE))
BEFORE = Record(id="c", name="c", settings=Settings(wireguard_network="10.212.0.0/16"), members={"a": A, "b": B})
REMOVED = without_member(BEFORE, "b")
REJOINED = with_member(REMOVED, "b", B)


@pytest.fixture
def peers(monkeypatch):
    """The preshared keys of the peers on node a, by public key."""
    found = {}

    def run(script, *deleted, config=""):
        assert "AllowedIPs" not in config
        given = dict(re.findall(r"PublicKey = (.*)\nPresharedKey = (.*)", config))
        if "latest-handshakes" in script:
            return "A\t1" if found.get(PUBLIC) == given["A"] else ""
        for key in deleted:
            del found[key]
        found.update(given)
        return "C\t10.212.0.3/32\n" + "".join(f"{key}\t(none)\n" for key in found)

    monkeypatch.setattr(removal_handshake, "_run", run)
    return found


def test_only_the_current_tombstone_is_a_notice(peers):
    removal_handshake.announce_removals(BEFORE)
    assert removal_handshake.probe_removal(BEFORE, "b", PRIVATE) is None
    removal_handshake.announce_removals(REMOVED)
    assert removal_handshake.probe_removal(BEFORE, "b", PRIVATE).serial == REMOVED.members["b"].serial
    assert removal_handshake.probe_removal(REJOINED, "b", PRIVATE) is None
    removal_handshake.announce_removals(REJOINED)
    assert peers == {}
