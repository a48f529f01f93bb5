"""End the TCP connections between this node's containers and a node that was declared dead.

A server that waits for its client sends nothing, so it would keep that client's transaction and locks. Nodes that are
never declared dead, because they reboot quickly or no majority is left, are left to the keepalive of `links.py`.

Connections are reset once, when the map first shows the node as dead, and only by the nodes of a living majority.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel import cgroups, namespaces
from manor.host.kernel.tcp_diagnostics import TcpSocket, list_sockets, open_channel, reset_if_unchanged
from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.state import Record
from manor.lithos.log import log
from manor.lithos.network.routing import node_subnet
from manor.model.network.service_map import ServiceMap

SILENT_S: Final = 2.0  # a connection with a later packet works, whatever the map says


def dead_networks(config: MasterConfig, services: ServiceMap) -> list[str]:
    """Return the addresses and subnets of the dead nodes; none unless this node belongs to a living majority."""
    living = {name: node for name, node in services.nodes.items() if not node.dead}
    if services.node not in living or 2 * len(living) <= len(services.nodes):
        return []
    dead = [node for node in services.nodes.values() if node.dead]
    in_use = {node.address for node in living.values()}  # a replacement can have the address of its predecessor
    addresses = [node.address for node in dead if node.address and node.address not in in_use]
    subnets = [str(node_subnet(config, node.subnet)) for node in dead if node.subnet is not None]
    return sorted([*addresses, *subnets])


def end_connections(networks: Iterable[str], records: Sequence[Record], ingress_ports: Collection[int]) -> None:
    """Reset the silent connections of containers and published ports to these networks. Blocks, and logs failures."""
    peers = list(map(ipaddress.IPv4Network, networks))
    count = 0
    for record in records:
        if record.address is None or record.init_pid is None:
            continue
        try:
            with namespaces.in_network_namespace(f"/proc/{record.init_pid}/ns/net", open_channel) as channel:
                count += _reset(channel, _silent_connections(channel, peers))
        except (FileNotFoundError, ProcessLookupError):  # the container has exited
            continue
        except OSError as error:
            log.error("cannot end the connections of dead nodes to %s: %s", record.name, error.strerror or error)
    try:
        count += _end_in_node_namespace(peers, records, ingress_ports)
    except OSError as error:
        log.error("cannot end the connections of dead nodes: %s", error.strerror or error)
    if count:
        log.warning("Ended %d connections of dead nodes", count)


def _end_in_node_namespace(
    peers: Sequence[ipaddress.IPv4Network], records: Sequence[Record], ingress_ports: Collection[int]
) -> int:
    """Leave alone the connections of the node's other programs, such as SSH."""
    with open_channel() as channel:
        silent = _silent_connections(channel, peers)
        sharing = [record for record in records if record.address is None or record.ports]
        files = _open_files(sharing) if silent else set()
        own = [found for found in silent if found.port in ingress_ports or f"socket:[{found.inode}]" in files]
        return _reset(channel, own)


def _open_files(records: Iterable[Record]) -> set[str]:
    files = set()
    for record in records:
        for pid in cgroups.processes(record.cgroup, recursive=True) if record.cgroup else ():
            with contextlib.suppress(OSError):  # the process has exited
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with contextlib.suppress(OSError):  # it was closed
                        files.add(os.readlink(descriptor))
    return files


def _silent_connections(channel: socket.socket, peers: Sequence[ipaddress.IPv4Network]) -> list[TcpSocket]:
    return [
        found
        for found in list_sockets(channel)
        if min(found.received_age_s, found.ack_age_s) >= SILENT_S and any(found.peer in network for network in peers)
    ]


def _reset(channel: socket.socket, connections: Sequence[TcpSocket]) -> int:
    for connection in connections:
        with contextlib.suppress(FileNotFoundError):  # it has ended meanwhile
            reset_if_unchanged(channel, connection)
    return len(connections)
