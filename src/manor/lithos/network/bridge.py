"""`network: bridged`: outbound NAT through a bridge, and no inbound traffic except on sockets that lithos passes in.

A link is named after its container's address, so creating it reserves the address. The kernel removes the link when
the container's last process exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
from collections.abc import Callable
from functools import partial
from typing import Final

from manor.host.kernel import namespaces, netlink
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.errors import Fatal, StartRefused
from manor.lithos.log import log
from manor.lithos.network import nftables
from manor.lithos.network.links import INNER_LINK, enable_forwarding, set_container_defaults

CHECK_INTERVAL_S: Final = 0.1  # at least, however often the ruleset changes

# Replies pass, new connections into the bridge do not, wherever they come from.
TABLE: Final = """\
table ip {name}
delete table ip {name}
table ip {name} {{
    chain out {{
        type nat hook postrouting priority srcnat
        ip saddr {range} oifname != "{name}" masquerade
    }}
    chain in {{
        type filter hook forward priority filter
        oifname "{name}" ct state established,related accept
        oifname "{name}" drop
    }}
}}
"""


def make_bridge(config: MasterConfig) -> None:
    """Create the bridge if it is missing, and load its nftables rules. Raises Fatal."""
    name, addresses = config.bridge, ipaddress.IPv4Network(config.bridge_addresses)
    first = addresses[1]
    try:
        enable_forwarding()
        _write_rules(config)
        if name not in netlink.link_names():
            with contextlib.suppress(FileExistsError):  # a lithos_cmd was faster
                netlink.create_bridge(name, f"{first}/{addresses.prefixlen}", mac=_mac(first))
    except OSError as error:
        raise Fatal(f"cannot create the bridge {name}: {error.strerror or error}") from error


def _write_rules(config: MasterConfig) -> None:
    nftables.run(TABLE.format(name=config.bridge, range=config.bridge_addresses))


async def keep_rules(config: MasterConfig, in_thread: Callable[[Callable[[], None]], asyncio.Future[None]]) -> None:
    """Restore the rules whenever a firewall reload deletes them, until cancelled."""
    loop = asyncio.get_running_loop()
    with nftables.subscribe() as changes:
        while True:
            try:
                await in_thread(partial(_write_rules_if_gone, config))
            except OSError as error:
                log.error("cannot write the rules of the bridge %s: %s", config.bridge, error.strerror)
            await asyncio.sleep(CHECK_INTERVAL_S)
            with contextlib.suppress(OSError):  # events were lost
                await loop.sock_recv(changes, 1)
            with contextlib.suppress(OSError):  # the queue is empty
                while True:
                    changes.recv(1)


def _write_rules_if_gone(config: MasterConfig) -> None:
    try:
        nftables.run(f"list table ip {config.bridge}")
    except OSError:
        _write_rules(config)
        log.warning("The rules of the bridge %s were deleted and have been restored", config.bridge)


def remove_bridge(config: MasterConfig) -> None:
    """Delete the bridge and its rules, if it exists."""
    if config.bridge in netlink.link_names():
        with contextlib.suppress(OSError):
            netlink.delete_link(config.bridge)
            nftables.run(f"delete table ip {config.bridge}")


def make_network(config: MasterConfig) -> tuple[int, str]:
    """Return the descriptor and address of a new network namespace on the bridge. Raises StartRefused, OSError."""
    addresses = ipaddress.IPv4Network(config.bridge_addresses)
    gateway = addresses[1]
    taken = set(netlink.link_names())
    network = namespaces.new_network_namespace()
    try:
        with contextlib.suppress(OSError):  # /proc/sys is read-only
            namespaces.in_network_namespace(network, set_container_defaults)
        for number in range(int(gateway) + 1, int(addresses.broadcast_address)):
            name = f"li-{number:08x}"
            if name in taken:
                continue
            try:
                netlink.create_veth(name, "eth0", network, config.bridge, isolated=True)
            except FileExistsError:  # another start was faster
                continue
            address = ipaddress.IPv4Address(number)
            netlink.configure(
                network, INNER_LINK, f"{address}/{addresses.prefixlen}", mac=_mac(address), gateway=str(gateway)
            )
            return network, str(address)
        raise StartRefused(f"`bridge-addresses` {addresses}: all are taken; make the range larger")
    except BaseException:
        os.close(network)
        raise


def _mac(address: ipaddress.IPv4Address) -> str:
    """Derive the MAC from the IP address, so that ARP caches stay valid when an address is reused."""
    return "02:4c:" + ":".join(f"{byte:02x}" for byte in address.packed)
