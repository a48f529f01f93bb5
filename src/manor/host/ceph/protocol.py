"""What `manor storage` requests of `on_node.py`."""

from __future__ import annotations

from typing import Literal

import msgspec

from manor.host.ceph.config import Disk, StorageConfig
from manor.model.volumes.replication import PoolHealth

Operation = Literal[
    "inspect",
    "measure-disk",
    "configure",
    "retire-others",
    "start-monitor",
    "quorum",
    "start-osd",
    "create-pool",
    "check-fence",
    "health",
    "start-agent",
    "stop-agent",
    "remove-image",
    "disable",
]


class Request(msgspec.Struct, frozen=True, kw_only=True):
    operation: Operation
    config: StorageConfig | None = None
    address: str = ""  # the node's own
    peers: list[str] = []  # addresses to measure the latency to
    disk: Disk = Disk()
    image: str = ""
    is_ceph_lost: bool = False  # so no RBD image can be released


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    config: StorageConfig | None = None
    server_id: str = ""  # of the daemons' data on it
    is_agent_enabled: bool = True  # not yet, or not again after the node was forgotten
    memory: int = 0
    has_kernel_client: bool = True
    has_address: bool = True  # on one of its interfaces, so not behind NAT
    are_ports_free: bool = True
    is_clock_synchronized: bool = True
    round_trip_ms: float = 0  # to the farthest peer
    ceph_release: int = 0  # the major version that is installed


class Response(msgspec.Struct, frozen=True, kw_only=True):
    facts: NodeFacts = NodeFacts()
    health: PoolHealth = PoolHealth()
    size: int = 0
    quorum: list[str] = []
    clock_skew_s: float = 0  # between the monitors
