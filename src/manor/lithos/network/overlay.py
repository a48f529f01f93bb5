"""The overlay network: each node has a subnet, and a VXLAN tunnel joins the subnets.

Only containers with `networks` get an address there. Other routed containers keep node-local addresses, so nodes
without such containers need no tunnel.
"""

from __future__ import annotations

import errno
import ipaddress
from typing import Final

import msgspec

from manor.host.kernel import netlink, vxlan
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network.routing import gateway_address, node_subnet
from manor.lithos.network.ruleset import LINK_PREFIX, TUNNEL_LINK
from manor.model.network.service_map import ServiceMap

VNI: Final = 0x4D4E52
MTU: Final = 1330  # at most: fits into WireGuard's 1380 bytes; the forward chain clamps TCP segments to it


class Overlay(msgspec.Struct, frozen=True, kw_only=True):
    """One node's part of the overlay network. Without peers there is no tunnel."""

    local: vxlan.Endpoint
    port: int
    peers: frozenset[vxlan.Endpoint]


def plan_overlay(config: MasterConfig, services: ServiceMap) -> Overlay | None:
    """Return this node's part of the overlay, or None if the map gives it no subnet or tunnel port."""
    endpoints = {}
    for name, node in services.nodes.items():
        if node.subnet is not None:
            subnet = node_subnet(config, node.subnet)
            endpoints[name] = vxlan.Endpoint(node.address or "", str(subnet[1]), str(subnet))
    if (local := endpoints.pop(services.node, None)) is None or services.tunnel_port is None:
        return None
    peers = frozenset(peer for peer in endpoints.values() if peer.outer and local.outer)
    return Overlay(local=local, port=services.tunnel_port, peers=peers)


def apply_overlay(config: MasterConfig, old: Overlay | None, new: Overlay | None) -> None:
    """Change the tunnel and the routes from `old`, which is None if unknown, to `new`. Raises OSError."""
    has_link = TUNNEL_LINK in netlink.link_names()
    if new is not None and new != old:
        _check_subnets(config, new)
        netlink.route_to_loopback([new.local.subnet], source=gateway_address(config))
    if new is None or not new.peers:
        if has_link:
            netlink.delete_link(TUNNEL_LINK)
        return
    present: frozenset[vxlan.Endpoint] = frozenset()
    if has_link and old is not None and (old.local, old.port) == (new.local, new.port):
        present = old.peers
    else:
        _create_link(new)
    for peer in present - new.peers:
        vxlan.remove_peer(TUNNEL_LINK, peer)
    if added := new.peers - present:
        vxlan.add_peers(TUNNEL_LINK, added)
    vxlan.fit_mtu(TUNNEL_LINK, new.local, new.peers, at_most=MTU)


def _create_link(overlay: Overlay) -> None:
    try:
        vxlan.create_link(TUNNEL_LINK, overlay.local, vni=VNI, port=overlay.port, mtu=MTU)
    except OSError as error:
        remedy = f"free UDP port {overlay.port}" if error.errno == errno.EADDRINUSE else "run `modprobe vxlan`"
        raise OSError(error.errno, f"cannot create the VXLAN link: {error.strerror}; {remedy}") from error


def _check_subnets(config: MasterConfig, overlay: Overlay) -> None:
    """Raise OSError if the subnets would cut this machine off from a network or a node."""
    claimed, endpoints = ipaddress.IPv4Network(config.overlay_addresses), [overlay.local, *overlay.peers]
    routes = [route for route, link in netlink.route_links() if link != "lo" and not link.startswith(LINK_PREFIX)]
    members = [ipaddress.IPv4Network(endpoint.outer) for endpoint in endpoints if endpoint.outer]
    for used in (network for network in (*routes, *members) if network.subnet_of(claimed)):
        if any(used.overlaps(ipaddress.IPv4Network(endpoint.subnet)) for endpoint in endpoints):
            remedy = "choose another range in master.yaml on every node"
            raise OSError(errno.EADDRINUSE, f"`overlay-addresses` {claimed} contains {used}; {remedy}")
