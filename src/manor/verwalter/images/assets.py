"""Fill a node's stores of assets: from the ready releases of the schedule, and from other nodes what it has missed."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.timed_wait import wait_at_most
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.ingress.asset_requests import assign_paths, find_unserved, request_asset
from manor.ingress.asset_store import AssetStore, StoredAsset, find_stores, has_image, list_assets
from manor.model.delivery_errors import DeliveryError
from manor.model.ingress import routes as ingress
from manor.model.ingress.assets import (
    SERVICE_BYTES_MAX,
    AssetSource,
    UnservedAsset,
    asset_host,
    route_directory,
    sources_digest,
)
from manor.model.ingress.status import IngressFault
from manor.model.schedule_parts import Schedule, ServicePart
from manor.verwalter.election.node import Node
from manor.verwalter.images.peer_client import PATH, PeerClient
from manor.verwalter.images.store import ImageStore, in_delivery_thread

_RETRY_S: Final = 2.0
_UPKEEP_S: Final = 3_600.0
_PEERS_ASKED: Final = 3
_BACKOFF_MAX_S: Final = 60.0
_FAILURES: Final = (OSError, ManorError, ValueError)
# Services that hang must not use up the threads of deliveries.
_REQUEST_THREADS: Final = ThreadPoolExecutor(8, "assets")
# Nodes of 1.1.0 ask and answer at `assets`, and their files come from images.
_PEER_PATH: Final = "sent-assets"


class _Query(msgspec.Struct, frozen=True):
    """Asks for a file of a service, or without a path for the list."""

    service: str
    scope: str | None
    path: str = ""


class _Wanted(msgspec.Struct, frozen=True):
    service: ServicePart
    sources: list[AssetSource]


class _Collection(msgspec.Struct):
    """What is left to request from a release on each route, and how many more bytes it may send."""

    paths: dict[ingress.Route, deque[str]]
    room: int = SERVICE_BYTES_MAX // 2


class _Service(msgspec.Struct):
    store: AssetStore
    wanted: _Wanted | None = None
    lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    changed: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    collector: asyncio.Task[None] | None = None
    collector_fault: IngressFault | None = None
    is_applied: bool = False
    is_settled: bool = False
    catch_up_at: float = 0.0


class AssetKeeper:
    """`digests` and `faults` are for the node's report, by service. An update awaits the digest of its sources."""

    def __init__(
        self, root: Path, node: Node, client: PeerClient, images: ImageStore, virtual_ips: Callable[[], IPv4Network]
    ) -> None:
        self.digests: dict[str, int] = {}
        self._store_faults: dict[str, IngressFault] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._root, self._node, self._client, self._images = root, node, client, images
        self._virtual_ips = virtual_ips
        self._schedule = Schedule()
        self._services: dict[str, _Service] = {}
        self._changed = asyncio.Event()
        self._applied = asyncio.Event()

    @property
    def faults(self) -> dict[str, IngressFault]:
        of_collectors = {name: one.collector_fault for name, one in self._services.items() if one.collector_fault}
        return of_collectors | self._store_faults

    @property
    def route(self) -> Route:
        return Route("POST", f"{PATH}/{_PEER_PATH}", self._respond, "c")

    def find_unserved(self, role: str) -> list[UnservedAsset]:
        """Check the URL path of each service of a role that runs one release. Blocks."""
        schedule, found = self._schedule, []
        for name, wanted in _find_wanted(schedule):
            place = self._images.place(wanted.service.sandbox) if name.partition("/")[0] == role else None
            if place is not None and len(wanted.sources) == 1:
                address = str(self._virtual_ips()[wanted.service.number])
                paths = list_assets(place.image_dir, wanted.sources[0])
                found.append(find_unserved(address, name, schedule.routes, paths))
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
            tasks.create_task(self._follow_schedules(tasks))
            tasks.create_task(self._keep_up())

    async def _follow_schedules(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            self._changed.clear()
            before = dict(self.digests), self.faults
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
                service = self._services.get(name) or _Service(AssetStore(self._root / name))
                self._services[name] = service
                await self._apply(name, service, wanted[name])
                service.collector = service.collector or tasks.create_task(self._collect(name, service))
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
            if service.collector is not None:
                service.collector.cancel()
                service.collector = None
            with self._reporting(name):
                await in_delivery_thread(service.store.remove)
                del self._services[name]

    async def _apply(self, name: str, service: _Service, wanted: _Wanted) -> None:
        last = service.store.sources
        service.wanted = wanted
        if not service.is_applied or wanted.sources != last:
            async with service.lock:
                service.is_applied = False
                with self._reporting(name):
                    await in_delivery_thread(service.store.follow, wanted.sources)
                    service.is_applied, service.is_settled = True, False
            if {source.image for source in last} - {source.image for source in wanted.sources} or not last:
                service.catch_up_at = 0.0  # other nodes may have got more from a release that has ended
        # A fault must delay no update, and nothing delays a rollback.
        if not service.is_applied or all(source.fate != "replaced" for source in wanted.sources):
            self.digests[name] = sources_digest(wanted.sources)
        service.changed.set()

    async def _collect(self, name: str, service: _Service) -> None:
        """Request the assets of a service's releases while they are ready, until cancelled."""
        collections: dict[tuple[str, str, tuple[tuple[ingress.Route, str], ...]], _Collection] = {}
        backoff_s = _RETRY_S / 4
        while True:
            service.changed.clear()
            sources = service.store.sources
            routes = self._schedule.routes
            hosts = {route: asset_host(route, routes) for route in _routes_of(self._schedule, name)}
            keys = {source: (source.entry, source.image, tuple(hosts.items())) for source in sources}
            collections = {key: collections[key] for key in collections.keys() & keys.values()}
            fault = None
            for source in sorted(sources, key=lambda source: source.fate == "stays"):
                try:
                    if keys[source] not in collections and (paths := await self._list(service, source)) is not None:
                        assigned = await in_delivery_thread(assign_paths, name, routes, paths)
                        collections[keys[source]] = _Collection({route: deque(own) for route, own in assigned.items()})
                    if (collection := collections.get(keys[source])) is not None:
                        for route in collection.paths:
                            if sources is service.store.sources:
                                await self._request_all(service, source, collection, route, hosts[route])
                except _FAILURES as error:
                    fault = _describe(name, error)
                if source.fate == "replaced" and sources is service.store.sources:
                    self.digests[name] = sources_digest(sources)
                    self.on_change()
            if fault != service.collector_fault:
                service.collector_fault = fault
                self.on_change()
            is_done = all(key in collections and not any(collections[key].paths.values()) for key in keys.values())
            await wait_at_most(service.changed, None if is_done else backoff_s)
            backoff_s = _RETRY_S / 4 if service.changed.is_set() else min(2 * backoff_s, _BACKOFF_MAX_S)

    async def _list(self, service: _Service, source: AssetSource) -> list[str] | None:
        """Return the paths that a release's image suggests, or None until the image has arrived."""
        place = self._images.place(service.wanted.service.sandbox) if service.wanted else None
        if place is None or not has_image(place.image_dir, source):
            return None
        return await in_delivery_thread(list_assets, place.image_dir, source)

    async def _request_all(
        self, service: _Service, source: AssetSource, collection: _Collection, route: ingress.Route, host: str
    ) -> None:
        """Stop early if the release does not respond on this route, or if the releases change."""
        sources, virtual_ips, paths = service.store.sources, None, collection.paths[route]
        while paths and service.wanted and (number := _ready_number(service.wanted.service, source.entry)):
            virtual_ips = virtual_ips or self._virtual_ips()
            response = await asyncio.get_running_loop().run_in_executor(
                _REQUEST_THREADS, request_asset, str(virtual_ips[number]), route, host, paths[0]
            )
            if response.is_temporary:
                paths.rotate(-1)
                return
            async with service.lock:
                if not service.is_applied or service.store.sources is not sources or source not in sources:
                    return
                path = f"{route_directory(route, host)}/{paths[0]}"
                if response.content is not None:
                    collection.room -= await in_delivery_thread(
                        service.store.collect, source, path, response.content, collection.room
                    )
                else:
                    await in_delivery_thread(service.store.refuse, source, path)
                paths.popleft()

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
            return await self._client.request(peer, "POST", _PEER_PATH, msgspec.json.encode(query))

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
        except _FAILURES as error:
            self._store_faults[name] = _describe(name, error)
        else:
            self._store_faults.pop(name, None)


def _describe(name: str, error: Exception) -> IngressFault:
    text = f"{name}: cannot keep its assets: {getattr(error, 'strerror', None) or error}"
    return IngressFault(text, roles=[name.partition("/")[0]])


def _ready_number(service: ServicePart, entry: str) -> int | None:
    """Return the number of a virtual IP that leads only to ready instances of an entry, if it has any."""
    backends = service.backends.values()
    if {name for backend in backends for name in (*backend.entries, *backend.draining)} == {entry}:
        return service.number if any(backend.ready for backend in backends) else None
    # A release's addresses include those of stopping instances, which may never have been ready.
    ready = {address for backend in backends for address in backend.ready_addresses}
    return next((ip.number for ip in service.release_ips if ip.entry == entry and ready & {*ip.addresses}), None)


def _routes_of(schedule: Schedule, service: str) -> list[ingress.Route]:
    """Return the routes of a service's whole role, since those of another service may take some of its paths."""
    return [route for route in schedule.routes if route.role == service.partition("/")[0]]


def _find_wanted(schedule: Schedule) -> Iterator[tuple[str, _Wanted]]:
    for role, part in schedule.roles.items():
        for daemon, sources in part.asset_sources.items():
            name = f"{role}/{daemon}"
            if sources and (service := schedule.network.services.get(name)) is not None:
                yield name, _Wanted(service, sources)
