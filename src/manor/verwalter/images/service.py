"""The daemon's entry point to image distribution: its routes and background tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.kernel.timed_wait import wait_at_most
from manor.http.message import Request
from manor.http.routes import Route
from manor.ingress.request_files import RequestFiles
from manor.lithos.process_config import read_master
from manor.model.ingress.assets import UnservedAsset
from manor.model.reports import Reports
from manor.model.schedule import Envelope
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.api.scopes import role_in_path
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.images.assets import AssetKeeper
from manor.verwalter.images.catch_up import CatchUp
from manor.verwalter.images.fetch import Fetcher
from manor.verwalter.images.garbage_collection import GarbageCollector, scheduled_images
from manor.verwalter.images.peer_client import PATH, PeerClient
from manor.verwalter.images.routes import DeliveryApi
from manor.verwalter.images.store import ImageStore
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.render.node_report import Reporter
from manor.verwalter.settings import Options

MAINTAIN_EVERY_S: Final = 10.0


class ImageService:
    reporter: Reporter  # set by the daemon before any task starts

    def __init__(self, node: Node, reports: Reports, peers: Peers, deployer: Deployer, options: Options) -> None:
        store, client = ImageStore(options, lambda: self.reporter), PeerClient(node, peers)
        fetcher = Fetcher(node, client, store)
        self.receiver, self.releases = store.receiver, store.releases
        self._store, self._errors = store, node.errors
        self._lithos_master = Path(options.settings.lithos.master)
        self._api = DeliveryApi(node, reports, client, store, fetcher)
        self._catch_up = CatchUp(node, reports, client, store, fetcher)
        self._collector = GarbageCollector(node, store, deployer, options)
        store.make_room = self._collector.make_room
        files = RequestFiles(options.settings.ingress.plan_path(options.storage_dir))
        self.assets = AssetKeeper(files.assets, node, client, store, self._read_virtual_ips)

    def read_releases_with(self, read: Callable[[], Awaitable[None]]) -> None:
        """Name what is awaited after a release is stored. It is complete, so the directory need not be quiet first."""
        self._store.read_releases = read

    def routes(self, way: Forwarding) -> tuple[Route, ...]:
        unserved = Route("GET", f"{PATH}/assets/{{role}}", self._find_unserved, "d", blocking=True, scope=role_in_path)
        return *self._api.routes(way), self.assets.route, unserved

    def _find_unserved(self, request: Request) -> list[UnservedAsset]:
        return self.assets.find_unserved(request.parameters["role"])

    def _read_virtual_ips(self) -> IPv4Network:
        return IPv4Network(read_master(self._lithos_master).value.service_addresses)

    def want(self, envelope: Envelope) -> None:
        """Adopt a new schedule."""
        self._store.scheduled = scheduled_images(envelope.data)
        self._store.changed.set()

    async def run(self) -> None:
        """Catch up and collect garbage, periodically and after each new schedule or image, until cancelled."""
        while True:
            await wait_at_most(self._store.changed, MAINTAIN_EVERY_S)
            self._store.changed.clear()
            with self._reporting("expiry"):  # separately: on a full disk, one step may fail and the next make room
                await asyncio.to_thread(self._collector.expire_deliveries)
            with self._reporting("upkeep"):
                await asyncio.to_thread(self._collector.write_used_images)
                await self._catch_up.run_once()
            with self._reporting("collection"):
                await self._collector.collect_if_due()

    @contextlib.contextmanager
    def _reporting(self, source: str) -> Iterator[None]:
        try:
            yield
        except (ManorError, OSError) as error:
            self._errors.set("delivery", str(error), source)
        else:
            self._errors.set("delivery", None, source)
