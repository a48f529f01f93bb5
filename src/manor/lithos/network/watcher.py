"""The supervisor's side of service discovery: reconcile when a container, the service map or the ruleset changes."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel import inotify, process
from manor.host.kernel.timed_wait import wait_at_most
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.lithos_files.service_map_file import standby_path
from manor.host.lithos_files.state import Drain, InstanceStatus, Record
from manor.lithos.events import Closed
from manor.lithos.log import log
from manor.lithos.network import nftables
from manor.lithos.network.draining import DrainProgress
from manor.lithos.network.last_requests import LastRequests
from manor.lithos.network.listeners import is_listening, is_overdue
from manor.lithos.network.monitor import NetworkMonitor
from manor.lithos.network.pauses import has_draining_client
from manor.lithos.network.port_tracker import PortTracker
from manor.lithos.network.router import Router
from manor.lithos.network.routing import Routes
from manor.lithos.network.streams import StreamTracker
from manor.lithos.policies import requests_within_s
from manor.model.network.service_map import Service, ServiceMap, parse_service_port
from manor.model.network.status import NetworkStatus

POLL_INTERVAL_S: Final = 0.5  # after a failure, or without inotify
INGRESS_POLL_S: Final = 2.0  # its directory comes and goes with it, so it cannot be watched
DRAIN_POLL_S: Final = 0.1
LAST_REQUESTS_POLL_S: Final = 0.02  # clients are waiting
CLOSE_AHEAD_S: Final = 0.5  # before the drain's deadline would bring the stop signal
_STREAMS_POLL_S: Final = 0.25  # also the time that a server has to close them itself
_LATE_ASSETS_S: Final = 2.0  # for a browser that has got the last page of a release to request its files
LISTENER_POLL_S: Final = 0.1  # while an instance gets no traffic until it opens a port
BATCH_S: Final = 0.02  # between two updates
_REPORTED_PORTS_MAX: Final = 32  # of one instance; a node report has a limited size
_WRITTEN_OR_REMOVED: Final = 0x8 | 0x40 | 0x80 | 0x200  # sys/inotify.h: CLOSE_WRITE, MOVED_FROM, MOVED_TO, DELETE


class NetworkWatcher:
    """Keeps the routes current, and orders them against the life cycle of instances.

    An instance is reported as ready only after its route exists, and is stopped only after other nodes had time to
    stop using it.
    """

    def __init__(self, config: MasterConfig, places: Places) -> None:
        self._config, self._router = config, Router(config, places)
        self._places = places
        self._ending_streams: set[asyncio.Task[None]] = set()
        self._monitor = NetworkMonitor(config)
        self._ports = PortTracker()
        self._has_new_ports = False  # they may have opened after the routes were planned
        self._wake = asyncio.Event()
        self._routes = Routes(None, [], [])  # as last applied
        self._unrouted: dict[str, Record] = {}  # by name: ready, but not yet in the table
        self._stamp = self._ingress_stamp = ""
        self._verify = False
        self._error: str | None = None
        if self._router.in_use:
            self._reconcile(verify=False)  # `drain_delay` is needed before the supervisor's first decision

    def record_changed(self, record: Record) -> None:
        """Schedule an update of the routes, after a container's record was written."""
        if self._router.in_use:
            if record.state == "running" and record.ready_at is not None:
                self._unrouted[record.name] = record
            self._wake.set()

    def drain_delay(self, record: Record) -> float:
        """Return how long a container keeps serving before it gets its stop signal."""
        return self._config.drain_delay if record.name in self._routes.instances and record.stop_reason is None else 0.0

    @property
    def generation(self) -> int:
        return self._routes.generation

    def status(self) -> NetworkStatus:
        return self._monitor.status(self._error)

    def plan_drain(self, record: Record, now: float) -> Drain | None:
        service = self._routes.service_of.get(record.name)
        if service is None or record.stop_reason is not None:
            return None
        ports = tuple(port for port, protocol in map(parse_service_port, service.ports) if protocol == "tcp")
        return Drain(since=now, ports=ports, request_ports=service.request_ports)

    async def wait_until_drained(
        self, current_record: Callable[[], Record | None], close: Callable[[Closed], None] = lambda _: None
    ) -> bool:
        """Return False if the container gets its stop signal or exits first.

        A paused service has no other instance, so this one takes new connections during its drain. Only then is it
        closed, and finishes those too. A long request or an idle connection thus makes no other client wait.
        """
        record = current_record()
        if record is None or record.drain is None:
            return False
        progress = DrainProgress(record.drain, self._config.drain_delay)
        last_requests = await asyncio.to_thread(LastRequests, record, record.drain, self._places.files_of(record.id))
        ending = asyncio.create_task(_end_streams(current_record, last_requests, self._overlaps))
        self._ending_streams.add(ending)
        ending.add_done_callback(self._ending_streams.discard)
        while (record := current_record()) and record.drain and record.term_sent_at is None:
            if record.closed_at is not None:
                is_closed = record.id in self._routes.closed
                silence_s = self._silence_s(record)
                if is_closed and await asyncio.to_thread(last_requests.finish, record.closed_at, silence_s):
                    return True
                await asyncio.sleep(LAST_REQUESTS_POLL_S)
                continue
            has_drained, overlaps = False, self._overlaps(record)
            service = self._routes.service_of.get(record.name)
            if progress.is_withdrawn(record.id, self._routes, process.boottime()):
                containers = self._routes.container_addresses
                connections, requests = await asyncio.to_thread(last_requests.survey, containers, overlaps=overlaps)
                has_drained = progress.has_ended(connections, process.boottime(), requests)
                has_drained = has_drained and not last_requests.has_late_transfer
                service = self._routes.service_of.get(record.name)  # a pause may have begun meanwhile
            if service is None or service.pause is None:
                if has_drained:
                    await asyncio.sleep(_LATE_ASSETS_S if overlaps and _is_last_of_release(record, service) else 0)
                    return True
            elif self._is_time_to_close(record, record.drain, service, has_drained=has_drained):
                finish_within_s = min(requests_within_s(record, record.drain), service.pause.max_wait_s)
                close(Closed(record.id, finish_within_s))
                await asyncio.sleep(LAST_REQUESTS_POLL_S)
                continue
            await asyncio.sleep(DRAIN_POLL_S)
        return False

    def _overlaps(self, record: Record) -> bool:
        """Return whether other instances serve in place of a retiring one, so that no client waits for its exit."""
        service = _find_service(record, self._routes.cluster_map)
        backends = () if service is None or service.pause else service.backends.values()
        return any(backend.ready for backend in backends)

    def _silence_s(self, record: Record) -> float:
        """Return for how long a closed instance's response may be silent before it counts as an idle stream."""
        service = _find_service(record, self._routes.cluster_map)
        limit_s = service.pause.max_wait_s / 2 if service and service.pause else math.inf
        return min(max(self._config.drain_delay, record.kill_timeout), limit_s)

    def _is_time_to_close(self, record: Record, drain: Drain, service: Service, *, has_drained: bool) -> bool:
        now = process.boottime()
        if now >= (record.term_at or 0.0) - CLOSE_AHEAD_S:
            return True
        if now < drain.since + record.pre_stop_delay:
            return False
        return has_drained and not has_draining_client(service, self._routes.cluster_map)

    def hold_back(self, status: InstanceStatus) -> InstanceStatus:
        """Report a ready instance as starting until it is reachable, and add its address on the overlay network."""
        routes = self._routes
        if address := routes.overlay_addresses.get(status.name):
            status = msgspec.structs.replace(
                status,
                overlay_address=address,
                hostname=routes.hostnames.get(status.name, msgspec.UNSET),
                listening=status.name in routes.listening,
            )
            status = self._with_ports(status)
        if status.state == "ready" and status.name in routes.held_back:
            error = self._describe_missing_port(status.name) or status.error
            return msgspec.structs.replace(status, state="starting", error=error)
        record = self._unrouted.get(status.name)
        if record is None or status.state != "ready" or (self._error and record.link_group is None):
            return status
        return msgspec.structs.replace(status, state="starting", error=self._error or status.error)

    def _with_ports(self, status: InstanceStatus) -> InstanceStatus:
        sighting = self._ports.sightings.get(status.name)
        if sighting is None or status.pid is None:
            return status
        record, ports, _ = sighting
        if not 0 < len(ports.reachable) + len(ports.loopback) <= _REPORTED_PORTS_MAX:
            return status
        if record.ready_at is None:
            return msgspec.structs.replace(status, open_ports=ports)
        start_ms = round(1000 * (record.ready_at - record.process_started_at))
        return msgspec.structs.replace(status, open_ports=ports, start_ms=start_ms)

    def _describe_missing_port(self, name: str) -> str | None:
        expected = self._routes.expected_ports.get(InstanceName.parse(name).entry)
        sighting = self._ports.sightings.get(name)
        missing = expected.missing(sighting.ports) if expected and sighting else []
        return f"it does not listen on port {missing[0]}" if missing else None

    def is_successor(self, name: InstanceName) -> bool:
        """Return whether the instance is to take over a predecessor's ports, in an update that may yet be undone."""
        expected = self._routes.expected_ports.get(name.entry)
        return expected is not None and bool(expected.inherited)

    def starting_with_open_ports(self) -> list[str]:
        """Return the ids of the containers that are not ready yet, but listen where their predecessors did."""
        found = []
        for name, (record, ports, _) in self._ports.sightings.items():
            expected = self._routes.expected_ports.get(InstanceName.parse(name).entry)
            if record.ready_at is None and expected is not None and expected.listens_as_before(ports):
                found.append(record.id)
        return found

    async def run(self, in_thread: Callable[[Callable[[], None]], Awaitable[None]], done: Callable[[], None]) -> None:
        """Run until cancelled, calling `done` after each update."""
        with contextlib.ExitStack() as resources:
            is_watched = self._watch_map(resources)
            while not self._router.in_use:
                await self._wait(poll=not is_watched and Path(self._config.services_file).parent.is_dir())
            self._watch_ruleset(resources)
            resources.callback(asyncio.create_task(self._monitor.run(self._verify_soon)).cancel)
            resources.callback(asyncio.create_task(StreamTracker(self._places).run()).cancel)
            while True:
                batch, verify, self._verify = dict(self._unrouted), self._verify, False
                update = asyncio.ensure_future(in_thread(partial(self._reconcile, verify=verify)))
                try:
                    await asyncio.shield(update)
                finally:
                    await update  # a supervisor that re-executes itself must not leave an update half done
                if self._error is None:
                    self._unrouted = {name: one for name, one in self._unrouted.items() if batch.get(name) is not one}
                done()
                await asyncio.sleep(BATCH_S)
                await self._wait(poll=not is_watched or self._error is not None)

    def _verify_soon(self) -> None:
        self._verify = True
        self._wake.set()

    async def _wait(self, *, poll: bool) -> None:
        while not self._wake.is_set() and self._router.map_stamp() == self._stamp:
            deadline = self._routes.next_deadline()
            idle_s = POLL_INTERVAL_S if self._error else idle_time(self._routes, process.boottime(), poll=poll)
            await wait_at_most(self._wake, idle_s)
            if deadline is not None and process.boottime() >= deadline:
                break
            if self._routes.frontends and self._router.ingress_stamp() != self._ingress_stamp:
                break
            if self._error is not None or (self._routes.overlay_addresses and await self._has_unannounced_change()):
                break
        self._wake.clear()

    async def _has_unannounced_change(self) -> bool:
        """Poll for changes. No event tells that the name server has died, or that a container has opened a port."""
        if self._wake.is_set() or not self._router.has_name_server():
            return True
        expected, now = self._routes.expected, process.boottime()
        if self._has_new_ports or (self._ports.is_due(now) and await asyncio.to_thread(self._scan_ports)):
            return True
        changes = (is_overdue(record, now) or is_listening(record) for record in expected)
        return bool(expected) and await asyncio.to_thread(any, changes)

    def _scan_ports(self) -> bool:
        return self._ports.scan(self._routes.with_own_ports, self._routes.held_back, process.boottime())

    def _reconcile(self, *, verify: bool) -> None:
        self._stamp, self._ingress_stamp = self._router.map_stamp(), self._router.ingress_stamp()
        try:
            self._routes = self._router.reconcile(verify=verify or self._error is not None)
            self._has_new_ports = self._scan_ports() and bool(self._routes.expected_ports)
            self._monitor.routes_applied(self._routes, verify=verify)
            self._error = None
        except Exception as error:  # supervision must go on, and this is retried
            text = f"cannot set up the service network: {getattr(error, 'strerror', None) or error}"
            if text != self._error:
                log.error("%s", text, exc_info=not isinstance(error, OSError))
            self._error = text

    def _watch_map(self, resources: contextlib.ExitStack) -> bool:
        """Return False if the directory is missing or inotify is exhausted."""

        def changed() -> None:
            watches.read()
            if self._router.map_stamp() != self._stamp:
                self._wake.set()

        directory = Path(self._config.services_file).parent
        if not directory.is_dir():
            return False
        try:
            watches = resources.enter_context(contextlib.closing(inotify.Watches()))
            watches.add(directory, _WRITTEN_OR_REMOVED)
            with contextlib.suppress(FileNotFoundError):
                watches.add(standby_path(Path(self._config.services_file)).parent, _WRITTEN_OR_REMOVED)
        except OSError:
            return False
        _add_reader(watches.fd, changed, resources)
        return True

    def _watch_ruleset(self, resources: contextlib.ExitStack) -> None:
        """Watch for changes to the nftables ruleset. Reloading a firewall often deletes all tables."""

        def changed() -> None:
            if nftables.saw_deletion(events):
                self._verify_soon()

        self._verify = True
        with contextlib.suppress(OSError):  # a kernel without netfilter, which reconciling reports
            events = resources.enter_context(nftables.subscribe())
            _add_reader(events.fileno(), changed, resources)


def _find_service(record: Record, services: ServiceMap | None) -> Service | None:
    """Return an instance's service, also once it is closed or has had its stop signal, and so has no route."""
    sandbox, _, entry = InstanceName.parse(record.name).entry.partition("/")
    own = (service for service in (services.services.values() if services else ()) if service.sandbox == sandbox)
    for service in own:
        if any(entry in (*backend.entries, *backend.draining) for backend in service.backends.values()):
            return service
    return None


def _is_last_of_release(record: Record, service: Service | None) -> bool:
    """Return whether the ingress can repeat a 404 on this instance, and on no other of its release that stays."""
    if service is None:
        return False
    entry = InstanceName.parse(record.name).entry.partition("/")[2]
    is_placed = any(entry in backend.entries for backend in service.backends.values())
    return not is_placed and any(ip.entry == entry for ip in service.release_ips)


async def _end_streams(
    current_record: Callable[[], Record | None], last_requests: LastRequests, overlaps: Callable[[Record], bool]
) -> None:
    """Reset a retiring container's streams from its stop signal until it exits, if clients wait for that."""
    while (record := current_record()) and record.state == "stopping":
        await asyncio.sleep(_STREAMS_POLL_S)
        if record.term_sent_at is None or overlaps(record):
            continue
        try:
            if count := await asyncio.to_thread(last_requests.end_streams):
                log.info('Closed %d open streams of "%s"', count, record.name)
        except (FileNotFoundError, ProcessLookupError):  # the container has exited
            return
        except OSError as error:
            log.error('cannot close the open streams of "%s": %s', record.name, error.strerror or error)
            return


def idle_time(routes: Routes, now: float, *, poll: bool) -> float | None:
    """Return how long to wait for an event before looking again. None is for ever."""
    limits = []
    if routes.frontends:
        limits.append(INGRESS_POLL_S)
    if routes.held_back:
        limits.append(LISTENER_POLL_S)
    if poll or routes.overlay_addresses:
        limits.append(POLL_INTERVAL_S)
    if (deadline := routes.next_deadline()) is not None:
        limits.append(max(0.0, deadline - now))
    return min(limits, default=None)


def _add_reader(fd: int, callback: Callable[[], None], resources: contextlib.ExitStack) -> None:
    loop = asyncio.get_running_loop()
    loop.add_reader(fd, callback)
    resources.callback(loop.remove_reader, fd)
