"""Check that this node's service traffic arrives at a few other nodes, without a container.

A probe is a TCP connection that the peer's table refuses. So it disturbs no instance, and a refusal counts as arrival.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.config.ports import VERWALTER_PORT
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network.routing import node_subnet
from manor.model.network.service_map import NODE_PORTS, ServiceMap
from manor.model.network.status import PeerFault

PEERS_MAX: Final = 3
CONNECT_TIMEOUT_S: Final = 3.0
NODE_PORTS_NEEDED: Final = f"services need TCP and UDP ports {NODE_PORTS[0]}-{NODE_PORTS[-1]} between the nodes"


class PeerProbe(NamedTuple):
    """A test connection to another node. `path` describes the packets on the real network."""

    peer: str
    source: str
    address: str
    port: int
    path: str


def plan_probes(config: MasterConfig, services: ServiceMap) -> Iterator[PeerProbe]:
    """Yield this node's probes. Each node probes those that follow it by name, so each is probed by as many."""
    addresses = {name: node.address for name, node in services.nodes.items() if node.address and not node.dead}
    if (source := addresses.pop(services.node, None)) is None:
        return
    for peer in sorted(addresses, key=lambda name: (name < services.node, name))[:PEERS_MAX]:
        ends = f"from {source} to {addresses[peer]}"
        elsewhere = (service for service in services.services.values() if peer not in service.backends)
        ports = (port for service in elsewhere for key, port in service.ports.items() if not key.endswith("/udp"))
        if port := min(ports, default=None):
            yield PeerProbe(peer, source, addresses[peer], port, f"TCP {ends}:{port}")
        ours, theirs = services.nodes[services.node].subnet, services.nodes[peer].subnet
        if (port := services.tunnel_port) and ours is not None and theirs is not None:
            inner = [str(node_subnet(config, number)[1]) for number in (ours, theirs)]
            yield PeerProbe(peer, inner[0], inner[1], port, f"VXLAN, UDP {ends}:{port}")


async def find_peer_faults(config: MasterConfig, services: ServiceMap) -> dict[PeerProbe, PeerFault]:
    """Run the probes and return those that fail.

    A peer whose verwalter port is silent too is down or cut off, which is a problem of its own.
    """

    async def run(probe: PeerProbe) -> PeerFault | None:
        error = await _connect(probe.source, probe.address, probe.port)
        if error is None or await _connect("", str(services.nodes[probe.peer].address), VERWALTER_PORT):
            return None
        return PeerFault(peer=probe.peer, text=f"service traffic does not reach {probe.peer} ({probe.path}): {error}")

    probes = list(plan_probes(config, services))
    faults = await asyncio.gather(*map(run, probes))
    return {probe: fault for probe, fault in zip(probes, faults, strict=True) if fault is not None}


async def _connect(source: str, address: str, port: int) -> str | None:
    try:
        with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as channel:
            channel.bind((source, 0))
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(channel, (address, port))
    except ConnectionRefusedError:
        return None
    except TimeoutError:
        return f"no response in {CONNECT_TIMEOUT_S:.0f} s"
    except OSError as error:
        return os.strerror(error.errno or 0)
    return None
