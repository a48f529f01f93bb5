"""Keep this node's stores of assets in line with the schedule, and fetch from other nodes what it has missed."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.delivery.errors import DeliveryError
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.kernel.timed_wait import wait_at_most
from manor.model.ingress.assets import AssetSource, UnservedAsset, sources_digest
from manor.model.ingress.status import IngressFault
from manor.model.schedule_parts import Schedule
from manor.verwalter.election.node import Node
from manor.verwalter.images.peer_client import PATH, PeerClient
from manor.verwalter.images.store import ImageStore, in_delivery_thread
from manor.verwalter.ingress.asset_check import find_unserved
from manor.verwalter.ingress.asset_store import AssetStore, StoredAsset, find_stores, has_image, list_assets

_RETRY_S: Final = 2.0
_UPKEEP_S: Final = 3_600.0
_PEERS_ASKED: Final = 3


class _Query(msgspec.Struct, frozen=True):
    """Asks for a file of a service, or without a path for the list."""

    service: str
    scope: str | None
    path: str = ""


class _Wanted(msgspec.Struct, frozen=True):
    sandbox: str
    sources: list[AssetSource]
    is_draining: bool  # instances of the last sources may still get requests


class _Service(msgspec.Struct):
    store: AssetStore
    lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    is_applied: bool = False
    is_settled: bool = False
    catch_up_at: float = 0.0


class AssetKeeper:
    """`digests` and `faults` are for the node's report, by service. An update awaits the digest of its sources."""

    def __init__(self, root: Path, node: Node, client: PeerClient, images: ImageStore) -> None:
        self.digests: dict[str, int] = {}
        self.faults: dict[str, IngressFault] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._root, self._node, self._client, self._images = root, node, client, images
        self._schedule = Schedule()
        self._services: dict[str, _Service] = {}
        self._changed = asyncio.Event()
        self._applied = asyncio.Event()

    @property
    def route(self) -> Route:
        return Route("POST", f"{PATH}/assets", self._respond, "c")

    def find_unserved(self, role: str, virtual_ips: IPv4Network) -> list[UnservedAsset]:
        """Check the URL path of each service of a role that runs one release. Blocks."""
        schedule, found = self._schedule, []
        for name, wanted in _find_wanted(schedule):
            place = self._images.place(wanted.sandbox) if name.partition("/")[0] == role else None
            if place is not None and len(wanted.sources) == 1:
                virtual_ip = str(virtual_ips[schedule.network.services[name].number])
                routes = [route for route in schedule.routes if route.service == name]
                found.append(find_unserved(virtual_ip, routes, list_assets(place.image_dir, wanted.sources[0])))
        return list(filter(None, found))

    def want(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._changed.set()

    async def run(self) -> None:
        """Run until cancelled. No update waits for the upkeep, which may be slow."""
        await self._changed.wait()
        with contextlib.suppress(OSError):
            for name in await in_delivery_thread(find_stores, self._root):
                self._services[name] = _Service(AssetStore(self._root / name))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_schedules())
            tasks.create_task(self._keep_up())

    async def _follow_schedules(self) -> None:
        while True:
            self._changed.clear()
            before = dict(self.digests), dict(self.faults)
            wanted = dict(_find_wanted(self._schedule))
            # Files must go with their routes, even if the next image has yet to arrive.
            outdated = [
                name
                for name, service in self._services.items()
                if name not in wanted or not service.store.may_serve(wanted[name].sources)
            ]
            for name in outdated:
                await self._remove(name)
            unremoved = self._services.keys() & outdated
            for name in wanted.keys() - unremoved:
                await self._apply(name, wanted[name])
            if (self.digests, self.faults) != before:
                self.on_change()
            self._applied.set()
            is_done = all(service.is_applied for service in self._services.values())
            await wait_at_most(self._changed, None if is_done else _RETRY_S)

    async def _remove(self, name: str) -> None:
        service = self._services[name]
        service.is_applied = False
        self.digests.pop(name, None)
        async with service.lock:
            with self._reporting(name):
                await in_delivery_thread(service.store.remove)
                del self._services[name]

    async def _apply(self, name: str, wanted: _Wanted) -> None:
        if name not in self._services:
            self._services[name] = _Service(AssetStore(self._root / name))
        service = self._services[name]
        last = service.store.sources
        sources = list(dict.fromkeys([*(last if wanted.is_draining else []), *wanted.sources]))
        if not service.is_applied or {*sources} != {*last}:
            service.is_applied = False
            place = self._images.place(wanted.sandbox)
            if place is None or not all(has_image(place.image_dir, source) for source in wanted.sources):
                return
            async with service.lock:
                with self._reporting(name):
                    await in_delivery_thread(service.store.apply, sources, place.image_dir)
                    service.is_applied, service.is_settled = True, False
            if {*sources}.isdisjoint(last):  # it has missed an update
                service.catch_up_at = 0.0
        self.digests[name] = sources_digest(wanted.sources)  # also after a fault, which must delay no rollback

    async def _keep_up(self) -> None:
        while True:
            self._applied.clear()
            for name, service in list(self._services.items()):
                if service.is_applied and time.monotonic() >= service.catch_up_at:
                    await self._catch_up(name, service)
                if service.is_applied and not service.is_settled:
                    await self._settle(service)
            due = (service.catch_up_at for service in self._services.values())
            await wait_at_most(self._applied, min((max(_RETRY_S, at - time.monotonic()) for at in due), default=None))

    async def _settle(self, service: _Service) -> None:
        async with service.lock:
            with contextlib.suppress(OSError):  # such as a full disk; the next schedule brings another attempt
                await in_delivery_thread(service.store.settle)
                service.is_settled = True

    async def _catch_up(self, name: str, service: _Service) -> None:
        """Fetch the files that only others have. If none of them responds, that is tried again."""
        membership = self._node.membership
        peers = random.sample(sorted(membership.responsive), min(_PEERS_ASKED, len(membership.responsive)))
        has_compared = not membership.known or self._client.keys is None
        for peer in () if has_compared else peers:
            with contextlib.suppress(DeliveryError, OSError, msgspec.MsgspecError):
                await self._fetch_missing(peer, name, service)
                has_compared = True
        service.catch_up_at = time.monotonic() + (_UPKEEP_S if has_compared else 5 * _RETRY_S)
        service.is_settled = False

    async def _fetch_missing(self, peer: str, name: str, service: _Service) -> None:
        scope = service.store.scope

        async def request(path: str = "") -> bytes:
            query = _Query(name, scope, path)
            return await self._client.request(peer, "POST", "assets", msgspec.json.encode(query))

        offered = msgspec.json.decode(await request(), type=dict[str, StoredAsset])
        for path in await in_delivery_thread(service.store.find_missing, offered):
            content = await request(path)
            async with service.lock:
                is_current = service.is_applied and service.store.scope == scope
                if is_current and service.store.find_missing({path: offered[path]}):
                    await in_delivery_thread(service.store.add, path, content, offered[path].used_at)

    async def _respond(self, request: Request) -> Response:
        try:
            query = msgspec.json.decode(request.body, type=_Query)
            store = self._services[query.service].store
            if store.scope != query.scope:
                raise KeyError(query.scope)
            if query.path:
                return Response(body=await in_delivery_thread(store.read, query.path))
        except (msgspec.MsgspecError, KeyError, OSError) as error:
            raise HttpProblem(404, "this node does not have these assets") from error
        return Response(body=msgspec.json.encode(await in_delivery_thread(store.list_stored)))

    @contextlib.contextmanager
    def _reporting(self, name: str) -> Iterator[None]:
        try:
            yield
        except (OSError, ManorError, ValueError) as error:
            text = f"{name}: cannot keep its assets: {getattr(error, 'strerror', None) or error}"
            self.faults[name] = IngressFault(text, roles=[name.partition("/")[0]])
        else:
            self.faults.pop(name, None)


def _find_wanted(schedule: Schedule) -> Iterator[tuple[str, _Wanted]]:
    for role, part in schedule.roles.items():
        for daemon, sources in part.asset_sources.items():
            name = f"{role}/{daemon}"
            if sources and (service := schedule.network.services.get(name)) is not None:
                is_draining = any(backend.draining for backend in service.backends.values())
                yield name, _Wanted(service.sandbox, sources, is_draining)
