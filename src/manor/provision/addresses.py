"""Choose the address at which a node serves its cluster, when `--listen` names no interface and WireGuard is not used.

- A member keeps its address, although this computer may reach it by another one.
- Any other machine takes the address from which it reaches a member, because nodes know each other by source address.
- In a new cluster it is the address at which ssh arrives, or an IPv4 one in its place: services cannot use IPv6.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterator, Mapping, Sequence

from manor.provision.preflight import Facts


def route_target(members: Mapping[str, str], name: str) -> str:
    """The address of another member, to which a machine looks up its route. `members` has addresses by name."""
    others = (address for other, address in members.items() if other != name)
    return next((address for address in others if not _is_ipv6(address) and not _is_loopback(address)), "")


def choose_address(facts: Facts, members: Mapping[str, str], own_addresses: Collection[str]) -> str:
    known = members.get(facts.name, "")
    if known in own_addresses and not _is_loopback(known):
        return known
    if facts.route_source:
        return facts.route_source
    if _is_ipv6(facts.address) and not any(map(_is_ipv6, members.values())):
        return facts.ipv4_address or facts.address
    return facts.address


def ipv6_problems(nodes: Sequence[Facts]) -> Iterator[str]:
    for node in nodes if len(nodes) > 1 else ():
        if _is_ipv6(node.address):
            problem = f"services on other nodes cannot reach its IPv6 address {node.address}"
            yield f"{node.login}: {problem}; add --encrypt, or choose an interface that has IPv4 with --listen"


def _is_ipv6(address: str) -> bool:
    return ":" in address


def _is_loopback(address: str) -> bool:
    return not address or ipaddress.ip_address(address).is_loopback
