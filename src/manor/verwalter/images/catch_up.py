"""Anti-entropy for deliveries: get the releases and images that arrived while a node was down.

Each follower compares its releases with the leader's and copies in both directions, because the node that was down may
be the new leader. Every node fetches the scheduled images that it lacks, and the layers of those just delivered.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping

from manor.config.errors import ConfigError
from manor.image_delivery.releases import check_metadata
from manor.model.delivery_errors import BadUsage, DeliveryError
from manor.model.reports import Reports
from manor.verwalter.election.node import Node
from manor.verwalter.images.fetch import Fetcher
from manor.verwalter.images.peer_client import PeerClient
from manor.verwalter.images.routes import image_status
from manor.verwalter.images.store import ImageStore


class CatchUp:
    def __init__(self, node: Node, reports: Reports, client: PeerClient, store: ImageStore, fetcher: Fetcher) -> None:
        self._node, self._reports, self._client, self._store, self._fetcher = node, reports, client, store, fetcher
        self._leader: str | None = None
        self._seen_on_leader: set[tuple[str, str]] = set()  # if one disappears, it was deleted there on purpose

    async def run_once(self) -> None:
        leader = self._node.identity.id if self._node.is_leader else self._node.election.leader
        if leader != self._leader:
            self._leader, self._seen_on_leader = leader, set()
        if leader is None or self._client.keys is None:
            return
        with contextlib.suppress(DeliveryError):  # the leader is busy or has changed; the next run retries
            if not self._node.is_leader:
                await self._exchange_releases(leader)
        with contextlib.suppress(DeliveryError):
            layers = await asyncio.to_thread(self._store.layers_missing_from_new_images)
            for sandbox, name in dict.fromkeys([*self._store.missing(), *layers]):
                await self._fetch_image(leader, sandbox, name)

    async def _exchange_releases(self, leader: str) -> None:
        releases = self._store.releases
        ours = _pairs(await asyncio.to_thread(releases.versions))
        theirs = _pairs(json.loads(await self._client.request(leader, "GET", "runtime")))
        self._seen_on_leader |= theirs
        for role, version in sorted(ours - self._seen_on_leader):
            with contextlib.suppress(BadUsage, ConfigError):  # an invalid file is reported as a `runtime` error
                if text := await asyncio.to_thread(releases.text, role, version):
                    check_metadata(text, f"{role}/{version}.yaml")
                    await self._client.request(leader, "PUT", f"runtime/{role}/{version}", text)
        for role, version in sorted(theirs - ours):
            text = await self._client.request(leader, "GET", f"runtime/{role}/{version}")
            with contextlib.suppress(BadUsage, ConfigError):
                await asyncio.to_thread(releases.put, role, version, text)

    async def _fetch_image(self, leader: str, sandbox: str, name: str) -> None:
        if self._node.is_leader:
            status = image_status(self._node, self._reports, sandbox, name)
        else:
            status = json.loads(await self._client.request(leader, "GET", f"status/{sandbox}/{name}"))
        if ids := {host: copy["id"] for host, copy in status.items() if copy["id"] is not None}:
            holders = {member.id for member in self._node.membership.members.values() if member.hostname in ids}
            self._fetcher.start(sandbox, name, next(iter(ids.values())), holders=holders)


def _pairs(versions: Mapping[str, list[str]]) -> set[tuple[str, str]]:
    return {(role, version) for role in versions for version in versions[role]}
