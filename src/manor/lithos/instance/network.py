"""Bridged containers: a network of their own, with a way out and none in but the sockets that lithos hands over.

The name of a container's link on the host is its address, and so what says that the address is taken. Link and address
go with the network, and that with its last process: nobody has to remember them.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from manor.kernel import namespaces, netlink
from manor.lithos.errors import Fatal, StartRefused
from manor.lithos.formats.master_config import MasterConfig
from manor.lithos.log import log

INNER_LINK: Final = "eth0"
FORWARDING: Final = Path("/proc/sys/net/ipv4/ip_forward")
NFT_WITHIN_S: Final = 10.0
LOOK_EVERY_S: Final = 0.1  # at most, however often somebody changes rules

_NETLINK_NETFILTER: Final = 12  # linux/netlink.h
_NFNLGRP_NFTABLES: Final = 7  # linux/netfilter/nfnetlink.h: who joins this group is told of changes of rules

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
    """Where it is missing; its rules each time. Raises Fatal."""
    name, addresses = config.bridge, ipaddress.IPv4Network(config.bridge_addresses)
    first = addresses[1]
    try:
        if FORWARDING.read_text().strip() != "1":
            FORWARDING.write_text("1")
        _write_rules(config)
        if name not in netlink.link_names():
            with contextlib.suppress(FileExistsError):  # a lithos_cmd was faster
                netlink.create_bridge(name, f"{first}/{addresses.prefixlen}", mac=_mac(first))
    except OSError as error:
        raise Fatal(f"cannot make the bridge {name}: {error.strerror or error}") from error


def _write_rules(config: MasterConfig) -> None:
    _nft(TABLE.format(name=config.bridge, range=config.bridge_addresses))


async def keep_rules(config: MasterConfig, in_thread: Callable[[Callable[[], None]], asyncio.Future[None]]) -> None:
    """Until cancelled. Who loads a firewall anew takes our rules away, and containers must not be open until then."""
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as changes:
        changes.setblocking(False)
        changes.bind((0, 1 << _NFNLGRP_NFTABLES - 1))
        while True:
            try:
                await in_thread(partial(_write_rules_if_gone, config))
            except OSError as error:
                log.error("cannot write the rules of the bridge %s: %s", config.bridge, error.strerror)
            await asyncio.sleep(LOOK_EVERY_S)
            with contextlib.suppress(OSError):  # there were too many to keep
                await loop.sock_recv(changes, 1)
            with contextlib.suppress(OSError):  # no more
                while True:
                    changes.recv(1)


def _write_rules_if_gone(config: MasterConfig) -> None:
    try:
        _nft(f"list table ip {config.bridge}")
    except OSError:
        _write_rules(config)
        log.warning("The rules of the bridge %s were gone, and are back", config.bridge)


def remove_bridge(config: MasterConfig) -> None:
    """With its rules, where it exists."""
    if config.bridge in netlink.link_names():
        with contextlib.suppress(OSError):
            netlink.delete_link(config.bridge)
            _nft(f"delete table ip {config.bridge}")


def _nft(commands: str) -> None:
    try:
        done = subprocess.run(
            ["nft", "-f", "-"], input=commands, text=True, capture_output=True, timeout=NFT_WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise OSError(errno.ETIMEDOUT, "nft does not answer") from None
    if done.returncode != 0:
        raise OSError(errno.EINVAL, f"nft: {done.stderr.strip().splitlines()[0] if done.stderr else 'failed'}")


def make_network(config: MasterConfig) -> tuple[int, str]:
    """A network namespace behind the bridge: its descriptor, and its address. Raises StartRefused, OSError."""
    addresses = ipaddress.IPv4Network(config.bridge_addresses)
    gateway = addresses[1]
    taken = set(netlink.link_names())
    network = namespaces.new_network_namespace()
    try:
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
    """Of the address, so that nobody remembers a wrong neighbour."""
    return "02:4c:" + ":".join(f"{byte:02x}" for byte in address.packed)
