"""Routed links: each container has its own network namespace, joined to the host by a veth pair and a /32 route.

A link is named after its container's address, so creating it reserves the address. The kernel removes the link with
the namespace, and there is no allocation table to maintain.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import random
import socket
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel import namespaces, netlink
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.errors import StartRefused
from manor.lithos.log import log
from manor.lithos.network.routing import gateway_address
from manor.lithos.network.ruleset import LINK_PREFIX

INNER_LINK: Final = "eth0"
FORWARDING: Final = Path("/proc/sys/net/ipv4/ip_forward")
KEEPALIVE: Final = {"time": 60, "intvl": 10, "probes": 6}  # Linux's defaults take over two hours


def is_forwarding() -> bool:
    return FORWARDING.read_text().strip() == "1"


def enable_forwarding() -> None:
    if not is_forwarding():
        FORWARDING.write_text("1")


def forwarding_settings() -> dict[str, str]:
    """Return `ip_forward`, and then the settings that the kernel resets when it changes, by path. Empty if it is on."""
    conf = FORWARDING.with_name("conf")
    settings = {}
    for path in () if is_forwarding() else (FORWARDING, conf / "all/accept_redirects", *conf.glob("*/forwarding")):
        with contextlib.suppress(FileNotFoundError):  # the link is gone
            settings[str(path)] = path.read_text()
    return settings


def restore_settings(settings: Mapping[str, str]) -> None:
    for path, value in settings.items():
        with contextlib.suppress(FileNotFoundError):
            Path(path).write_text(value)


def check_ranges(config: MasterConfig, members: Iterable[str]) -> None:
    """Raise OSError if claiming the address ranges would cut this machine off from a network or a node."""
    routes = [route for route, link in netlink.route_links() if link != "lo" and not link.startswith(LINK_PREFIX)]
    in_use = [*routes, *map(ipaddress.IPv4Network, members)]
    for option, text in (
        ("routed-addresses", config.routed_addresses),
        ("service-addresses", config.service_addresses),
    ):
        claimed = ipaddress.IPv4Network(text)
        if (used := next((network for network in in_use if network.subnet_of(claimed)), None)) is not None:
            raise OSError(errno.EADDRINUSE, f"`{option}` {text} contains {used}; choose another range in master.yaml")


def claim_ranges(config: MasterConfig) -> None:
    """Route both ranges to this host: packets must reach nftables without a default route, and never leave."""
    netlink.route_to_loopback((config.routed_addresses, config.service_addresses), source=gateway_address(config))
    enable_forwarding()


def are_routed(networks: Iterable[str]) -> bool:
    return {route for route, _ in netlink.route_links()}.issuperset(map(ipaddress.IPv4Network, networks))


def is_own_address(address: str) -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.bind((address, 0))
        return True
    return False


def restore_claims(config: MasterConfig) -> None:
    """Restore IP forwarding and the routes to containers and services.

    `sysctl --system` can turn forwarding off, and a network manager can delete routes that it does not know.
    """
    if not is_forwarding():
        log.warning("IP forwarding was turned off; turning it on. Look for `ip_forward` in /etc/sysctl.d")
        enable_forwarding()
    if not are_routed((config.routed_addresses, config.service_addresses)):
        log.warning("The routes to containers and services were deleted; restoring them")
        claim_ranges(config)


def create_namespace(config: MasterConfig, group: int) -> tuple[int, str]:
    """Return the descriptor and the address of a new routed network namespace. Raises StartRefused, OSError."""
    addresses = ipaddress.IPv4Network(config.routed_addresses)
    usable = range(2, addresses.num_addresses - 1)
    first = random.randrange(len(usable))  # a new container should not receive the tracked flows of an old one
    candidates = (str(addresses[usable[(first + step) % len(usable)]]) for step in range(len(usable)))
    return _create_at_first(
        config, group, candidates, f"`routed-addresses` {addresses}: all are in use; make the range larger"
    )


def overlay_candidates(subnet: str, name: str, in_use: Collection[str], foreign: Collection[str]) -> list[str]:
    """Return the free addresses of a node's subnet, best first.

    Other nodes learn of changes late, or not at all without a leader. So the order follows from the instance's name,
    which gives a restarted instance its address back, and `foreign` addresses, last used by others, come last.
    """
    addresses = [str(address) for address in ipaddress.IPv4Network(subnet).hosts()][1:]  # the first is the node's
    first = zlib.crc32(name.encode()) % len(addresses)
    free = [address for address in addresses[first:] + addresses[:first] if address not in in_use]
    return sorted(free, key=lambda address: address in foreign)


def create_overlay_namespace(config: MasterConfig, group: int, candidates: Sequence[str]) -> tuple[int, str]:
    """Create a namespace like `create_namespace`, at the first usable address of `candidates`."""
    if candidates and (name := _link_name(candidates[0])) in netlink.link_names():
        with contextlib.suppress(OSError):  # the kernel is about to remove it, with an exited container's namespace
            netlink.delete_link(name)
    return _create_at_first(config, group, candidates, "this node's subnet is full; run fewer instances on it")


def remove_link(address: str) -> None:
    """Remove an exited container's link now, rather than when the kernel frees its namespace."""
    netlink.delete_link(_link_name(address))


def _link_name(address: str) -> str:
    return f"{LINK_PREFIX}{int(ipaddress.IPv4Address(address)):08x}"


def _create_at_first(config: MasterConfig, group: int, candidates: Iterable[str], if_full: str) -> tuple[int, str]:
    namespace, gateway = namespaces.new_network_namespace(), gateway_address(config)
    try:
        namespaces.in_network_namespace(namespace, set_container_defaults)
        for address in candidates:
            with contextlib.suppress(FileExistsError):  # the address is taken
                netlink.create_routed_veth(_link_name(address), INNER_LINK, namespace, address, gateway, group)
                return namespace, address
        raise StartRefused(if_full)
    except BaseException:
        os.close(namespace)
        raise


def set_container_defaults() -> None:
    """Set the sysctls of this thread's new network namespace. A container's own `sysctls` override them.

    A server that uses TCP keepalive, as databases do, then notices a vanished client within two minutes.
    """
    allow_unprivileged_sockets()
    for name, value in KEEPALIVE.items():
        Path(f"/proc/sys/net/ipv4/tcp_keepalive_{name}").write_text(str(value))


def allow_unprivileged_sockets() -> None:
    """Let any user of this thread's network namespace bind ports below 1024 and ping, as Docker does."""
    Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")
    with contextlib.suppress(OSError):  # in a user namespace, not all of these groups exist
        Path("/proc/sys/net/ipv4/ping_group_range").write_text("0 2147483647")
