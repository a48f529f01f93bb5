"""Address assignment of `manor setup --encrypt`. The mesh itself is tested in system/test_service_network.py."""

import pytest

from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.wireguard import assign_addresses
from manor.deploy.provision.wireguard_peer import WireguardPeer

KNOWN = {"b": WireguardPeer(address="10.212.0.2", public_key="", endpoint="")}


def test_nodes_keep_their_addresses_while_the_network_stays():
    assert assign_addresses("10.212.0.0/16", "bcd", KNOWN) == {"b": "10.212.0.2", "c": "10.212.0.1", "d": "10.212.0.3"}
    assert assign_addresses("10.9.0.0/24", "b", KNOWN) == {"b": "10.9.0.1"}


def test_a_network_that_is_too_small_is_refused():
    with pytest.raises(SetupFailed, match="too small for 3 nodes"):
        assign_addresses("10.212.0.0/30", "bcd", KNOWN)
