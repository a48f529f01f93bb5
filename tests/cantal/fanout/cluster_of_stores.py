"""An in-process cluster: prefilled stores, real HTTP between nodes, static membership."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from manor.cantal.api import AgentApi
from manor.cantal.collector import Collector, CollectorOptions
from manor.cantal.fanout.cluster import Cluster, Identity, Member
from manor.cantal.fanout.node import Worker
from manor.cantal.promql.arrays import Floats, Labels
from manor.cantal.store.series import Columns, SeriesTable
from manor.cantal.store.store import Store
from manor.http.api_style import FORGIVING
from manor.http.h11_server import Server
from manor.http.service import Service
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import RequestVerifier

INTERVAL_MS = 2_000


def filled(series: Sequence[Labels], values: Floats, times: Sequence[int]) -> Store:
    """A store with these samples; NaN is none."""
    store = Store(SeriesTable(100_000), INTERVAL_MS, 3_600_000)
    ids = Columns(series).ids(store.table)
    for tick, time in enumerate(times):
        here = ~np.isnan(values[:, tick])
        store.append(time, ids[here], values[here, tick])
        store.seal_full()
    return store


@dataclass
class Node:
    """One made-up node."""

    name: str
    store: Store
    cluster: Cluster
    running: Server
    members: list[Member] = field(default_factory=list)
    asked: list[str] = field(default_factory=list)  # who came with a question, by the port

    @property
    def id(self) -> str:
        return self.name.encode().hex().ljust(32, "0")

    @property
    def member(self) -> Member:
        return Member(self.id, self.name, f"127.0.0.1:{self.running.port}", "alive", 100.0)


@contextlib.asynccontextmanager
async def cluster_of(stores: dict[str, Store], key: str | None = None, archives=None) -> AsyncIterator[list[Node]]:
    """All know each other."""
    nodes: list[Node] = []
    async with contextlib.AsyncExitStack() as stack:
        for name, store in stores.items():
            nodes.append(await _start(name, store, key, stack, (archives or {}).get(name)))
        for node in nodes:
            node.members += [other.member for other in nodes if other is not node]
        yield nodes


async def _start(name: str, store: Store, key: str | None, stack: contextlib.AsyncExitStack, archive=None) -> Node:
    keys = ClusterKeys.parse(key, "key").purpose("peer") if key is not None else None
    members: list[Member] = []
    identity = Identity(name.encode().hex().ljust(32, "0"), name, INTERVAL_MS, 3600)
    worker = Worker()
    stack.callback(worker.close)
    cluster = Cluster(
        identity, store, worker, members=lambda: members, keys=lambda: keys, processes=dict, archive=archive
    )
    stack.push_async_callback(cluster.close)
    verifier = RequestVerifier(keys, identity.id) if keys is not None else None
    service = Service(name="cantal", version="1", verifier=verifier, manners=FORGIVING, body_bytes_max=1 << 20)

    def status() -> dict[str, Any]:
        return {"name": name, "id": identity.id}

    collector = Collector(CollectorOptions(node_name=name))
    own = AgentApi(collector, cluster, membership=lambda: None, keys=lambda: keys, status=status, processes=dict)
    own.mount(service)
    running = Server(service, "127.0.0.1", 0)
    stack.push_async_callback(running.close)
    return Node(name, store, cluster, running, members)
