"""Rank a machine's addresses for `network_plan`, which tries them. The first guess is this:

- A member keeps its address, although this computer may reach it by another one.
- Any other machine takes the address from which it reaches a member, because nodes know each other by source address.
- In a new cluster it is the address at which ssh arrives, or an IPv4 one in its place: services cannot use IPv6.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from manor.deploy.provision.clusters import Host
from manor.deploy.provision.preflight import Facts

# RFC 1918, the shared range that Tailscale uses, and IPv6's unique local addresses.
_PRIVATE: Final = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
# Their addresses lead to this machine's containers, or depend on manor itself.
_LOCAL_LINKS: Final = re.compile(r"lo|manor0|lr-.*|lithos.*|(docker|podman|virbr|lx[cd]br|cni)\d+|br-[0-9a-f]{12}")
_CANDIDATES_MAX: Final = 8


def route_target(members: Mapping[str, str], name: str) -> str:
    """Return the address of another member, to which a machine looks up its route. `members` has addresses by name."""
    others = (address for other, address in members.items() if other != name)
    return next((address for address in others if not is_ipv6(address) and not _is_loopback(address)), "")


def choose_address(facts: Facts, members: Mapping[str, str], own_addresses: Collection[str]) -> str:
    known = members.get(facts.name, "")
    if known in own_addresses and not _is_loopback(known):
        return known
    if facts.route_source:
        return facts.route_source
    if is_ipv6(facts.address) and not any(map(is_ipv6, members.values())):
        return facts.ipv4_address or facts.address
    return facts.address


def ranked_addresses(node: Facts, interface: str = "") -> list[str]:
    """Return the IPv4 addresses to try: those of `interface`, then private ones, each starting with the first guess.

    A private address beside a public one, like DigitalOcean's anchor address, ranks below one on a link of its own.
    """
    links = {
        address: link
        for address, link in node.interfaces.items()
        if (address == node.address or not _LOCAL_LINKS.fullmatch(link))
        and not (_is_loopback(address) or ipaddress.ip_address(address).is_link_local)
    }
    public_links = {link for address, link in links.items() if not is_private(address)}

    def rank(address: str) -> tuple[bool, ...]:
        link = links[address]
        return link != interface, not is_private(address), link in public_links, address != node.address

    return sorted(links, key=rank)[:_CANDIDATES_MAX]


def is_private(address: str) -> bool:
    return _is_loopback(address) or any(ipaddress.ip_address(address) in network for network in _PRIVATE)


def is_on_private_link(node: Facts, address: str) -> bool:
    """Return whether all addresses on the link of `address` are private.

    A private range on the public link may be shared with a provider's other customers.
    """
    return all(is_private(other) for other, link in node.interfaces.items() if link == node.interfaces[address])


def clear_text_warning(hosts: Sequence[Host]) -> str | None:
    public = [host.address for host in hosts if host.wireguard is None and not is_private(host.address)]
    if len(hosts) < 2 or not public:
        return None
    return (
        f"service traffic and images pass unencrypted between public addresses, such as {public[0]}; "
        "`manor setup --encrypt` moves them into WireGuard"
    )


def ipv6_problems(nodes: Sequence[Facts]) -> Iterator[str]:
    for node in nodes if len(nodes) > 1 else ():
        if is_ipv6(node.address):
            problem = f"services on other nodes cannot reach its IPv6 address {node.address}"
            yield f"{node.login}: {problem}; add --encrypt, or choose an interface that has IPv4 with --listen"


def is_ipv6(address: str) -> bool:
    return ":" in address


def _is_loopback(address: str) -> bool:
    return not address or ipaddress.ip_address(address).is_loopback
