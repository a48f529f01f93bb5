"""The saved clusters of `manor.provision`, as the commands use them."""

from manor.client.wait import QUICK_S
from manor.ports import CANTAL_PORT, VERWALTER_PORT
from manor.provision.clusters import (
    DEFAULT,
    LEADERLESS_MAX,
    NAME,
    SSH_VARIABLE,
    Cluster,
    ClusterFile,
    Host,
    NoCluster,
    home,
    kept,
)
from manor.provision.remote import THIS_MACHINE, Remote, RemoteFailed
from manor.provision.wireguard_peer import WireguardPeer

__all__ = [
    "CANTAL_PORT",
    "DEFAULT",
    "LEADERLESS_MAX",
    "NAME",
    "QUICK_S",
    "SSH_VARIABLE",
    "THIS_MACHINE",
    "VERWALTER_PORT",
    "Cluster",
    "ClusterFile",
    "Host",
    "NoCluster",
    "Remote",
    "RemoteFailed",
    "WireguardPeer",
    "home",
    "kept",
]
