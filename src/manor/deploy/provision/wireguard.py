"""Join the nodes in a WireGuard mesh and move all cluster traffic onto it.

Each node generates its own private key, which never leaves it. The daemons get their WireGuard addresses only after
every pair of nodes has completed a handshake, so a blocked UDP port leaves a running cluster as it was.
"""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import re
import shlex
import socket
import subprocess
from collections.abc import Mapping, Sequence
from typing import Final

from manor.deploy.provision.addresses import is_private
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.preflight import Facts
from manor.deploy.provision.remote import RemoteFailed
from manor.deploy.provision.wireguard_peer import WireguardPeer
from manor.host.shell import shell_script
from manor.image_delivery.progress import Display

DEFAULT_NETWORK: Final = "10.212.0.0/16"
PORT: Final = 51821  # WireGuard's usual port stays free for the administrator's own VPN
MTU: Final = 1380  # fits the 1460 bytes of common cloud networks; a node with a narrower route takes less
HANDSHAKE_WITHIN_S: Final = 60


def parse_network(text: str) -> str:
    """Parse the value of `--encrypt-network`."""
    try:
        return str(ipaddress.IPv4Network(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}; write an IPv4 network such as {DEFAULT_NETWORK}") from None


def join_mesh(
    cluster: Cluster,
    network: str,
    facts: Sequence[Facts],
    display: Display,
    *,
    interface_given: bool,
    endpoints: Mapping[str, str] | None = None,
) -> tuple[dict[str, WireguardPeer], bool]:
    """Connect all machines. Returns their peers by login, and whether anything changed. Raises SetupFailed.

    Saved hosts without `facts` are down, and keep their place in the mesh. `endpoints` has the addresses, by
    login, at which machines were reached.
    """
    known = {host.login: host.wireguard for host in cluster.file.hosts if host.wireguard is not None}
    addresses = assign_addresses(network, [node.login for node in facts], known)

    def prepare(node: Facts) -> tuple[str, WireguardPeer]:
        display.node(node.login, "setting up WireGuard")
        key = cluster.remote(node.login).run(shell_script("wireguard_prepare"), network).strip()
        if not re.fullmatch("[A-Za-z0-9+/]{43}=", key):  # it is written into the other nodes' configuration
            raise SetupFailed(f"{node.login}: `wg pubkey` printed no key; delete /etc/wireguard/manor0.key there")
        if endpoints and node.login in endpoints:
            endpoint = f"{endpoints[node.login]}:{PORT}"
        elif node.login in known and not interface_given:
            endpoint = known[node.login].endpoint
        else:
            address = ipaddress.ip_address(node.address if interface_given else _public_address(cluster, node))
            endpoint = f"[{address}]:{PORT}" if address.version == 6 else f"{address}:{PORT}"
        return node.login, WireguardPeer(address=addresses[node.login], public_key=key, endpoint=endpoint)

    def verify(login: str) -> None:
        wanted = " ".join(peer.public_key for peer in present.values())
        keys = (
            cluster.remote(login).run(shell_script("wireguard_silent_peers"), str(HANDSHAKE_WITHIN_S), wanted).split()
        )
        if silent := [f"{other} at {peer.endpoint}" for other, peer in present.items() if peer.public_key in keys]:
            raise SetupFailed(
                f"{login}: no WireGuard handshake with {', '.join(silent)} in {HANDSHAKE_WITHIN_S} s; "
                f"one of each pair must receive UDP on port {PORT}, or choose another interface with --listen"
            )

    present = dict(in_parallel(prepare, facts))
    owners: dict[str, str] = {}
    for login, peer in (known | present).items():
        if (owner := owners.setdefault(peer.public_key, login)) != login:
            raise SetupFailed(
                f"{login}: has the WireGuard key of {owner}; delete /etc/wireguard/manor0.key on the copy"
            )
    changed = in_parallel(lambda login: _configure(cluster, login, network, known | present), present)
    in_parallel(verify, present)
    return present, any(changed)


def remove_mesh(cluster: Cluster, logins: Sequence[str]) -> None:
    """Undo a `join_mesh` that no daemon uses yet."""
    in_parallel(lambda login: cluster.remote(login).run(shell_script("wireguard_remove")), logins)


def leave_mesh(cluster: Cluster, removed: Host, display: Display) -> None:
    """Revoke the key of a node that is no longer in `cluster`, and stop WireGuard on it if it was wiped."""
    network = cluster.file.wireguard_network
    if network is None:
        return
    peers = {host.login: host.wireguard for host in cluster.file.hosts if host.wireguard is not None}
    with contextlib.suppress(RemoteFailed):
        cluster.remote(removed).run(shell_script("wireguard_remove_if_wiped"), timeout_s=30)
    try:
        in_parallel(lambda login: _configure(cluster, login, network, peers), peers)
    except SetupFailed as error:
        display.say(f"{error}\nthese nodes accept the WireGuard key of {removed.login} until the next `manor setup`")


def assign_addresses(network: str, logins: Sequence[str], known: Mapping[str, WireguardPeer]) -> dict[str, str]:
    """Return the mesh addresses by login. Each node keeps its address; a new one gets the lowest that is free."""
    pool = ipaddress.IPv4Network(network)
    found = {login: peer.address for login, peer in known.items() if ipaddress.IPv4Address(peer.address) in pool}
    taken = set(found.values())
    free = (address for address in map(str, pool.hosts()) if address not in taken)
    found |= dict(zip([login for login in logins if login not in found], free, strict=False))
    if not found.keys() >= set(logins):
        raise SetupFailed(f"{network} is too small for {len(logins)} nodes; pass a larger --encrypt-network")
    return found


def _configure(cluster: Cluster, login: str, network: str, peers: Mapping[str, WireguardPeer]) -> bool:
    own = peers[login]
    text = f"Address = {own.address}/{network.partition('/')[2]}\nListenPort = {PORT}\nMTU = {MTU}\n" + "".join(
        f"\n[Peer]\nPublicKey = {peer.public_key}\nAllowedIPs = {peer.address}/32\n"
        f"Endpoint = {peer.endpoint}\nPersistentKeepalive = 25\n"
        for peer in peers.values()
        if peer is not own
    )
    outcome = (
        cluster.remote(login)
        .run(shell_script("wireguard_configure"), own.address, str(MTU), data=text.encode())
        .strip()
    )
    if outcome == "failed":
        remedy = "see journalctl -u wg-quick@manor0 (a kernel without it needs wireguard-go)"
        raise SetupFailed(f"{login}: WireGuard failed to start; {remedy}")
    return bool(outcome)


def _public_address(cluster: Cluster, node: Facts) -> str:
    """Return the address at which a machine is reached from outside.

    Behind a cloud's one-to-one NAT a machine sees only its private address; ssh knows the public one.
    """
    if is_private(node.address) and not is_private(address := ssh_destination(cluster, node.login)):
        return address
    return node.address


def ssh_destination(cluster: Cluster, login: str) -> str:
    """Return the IPv4 address that ssh connects to, or nothing if it is unknown or a local tunnel's."""
    done = subprocess.run([*shlex.split(cluster.file.ssh), "-G", "--", login], capture_output=True, text=True)
    if match := re.search(r"(?m)^hostname (\S+)", done.stdout):
        with contextlib.suppress(OSError):  # only a jump host can resolve it
            if not ipaddress.ip_address(address := socket.gethostbyname(match[1])).is_loopback:
                return address
    return ""
