"""Respond to the service map's requests to observe a project's data. See `lithos/fingerprints/`."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.host.kernel import cgroups, process
from manor.host.kernel.clock import wall_offset_s
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import InstanceStatus, Record, RecordStore
from manor.host.volumes.attached import replicated_path
from manor.lithos.instance.host import Host
from manor.lithos.log import log
from manor.lithos.master.service_map import CachedServiceMap
from manor.lithos.master.threads import in_thread
from manor.lithos.network.routing import virtual_ip
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.validation.results import Instance
from manor.model.data_observation import DataObservation, DataRequest
from manor.model.network.service_map import ServiceMap
from manor.model.schedule import ENTRY_SUFFIX

if TYPE_CHECKING:
    from manor.lithos.fingerprints.observer import Project, ProjectObserver

_SERVING: Final = ("ready", "completed")
_EXITED: Final = ("waiting", "failed")


class DataObserver:
    """Runs one task for each sandbox with a request, so that a slow volume delays no other project."""

    def __init__(
        self,
        host: Host,
        services: CachedServiceMap,
        sandboxes: Mapping[str, SandboxConfig],
        instance_of: Callable[[str], Instance | None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        responded: Callable[[], None],
    ) -> None:
        self._host = host
        self._services = services
        self._sandboxes = sandboxes
        self._instance_of = instance_of
        self._spawn = spawn
        self._responded = responded
        self._statuses: Sequence[InstanceStatus] = ()
        self._wakers: dict[str, asyncio.Event] = {}
        self._launches: dict[str, set[tuple[str, float]]] = {}  # by sandbox: entries, with the boot time of a start
        self.observations: dict[str, DataObservation] = {}  # by sandbox

    def record_changed(self, record: Record) -> None:
        """Note a start. The container may be gone before anything else sees it."""
        name = InstanceName.parse(record.name)
        if name.sandbox in self._launches:
            self._launches[name.sandbox].add((name.process, record.started_at))

    def take_statuses(self, statuses: Sequence[InstanceStatus]) -> None:
        if statuses != self._statuses:
            self._statuses = statuses
            self.wake()

    def wake(self) -> None:
        """Read the service map again."""
        for sandbox in self._services.read().data_requests.keys() - self._wakers.keys():
            self._wakers[sandbox] = asyncio.Event()
            self._launches[sandbox] = set()
            self._spawn(self._serve(sandbox))
        for waker in self._wakers.values():
            waker.set()

    async def _serve(self, sandbox: str) -> None:
        # A node that never gets a request saves the memory of these modules.
        from manor.lithos.fingerprints.observer import ProjectObserver

        waker = self._wakers[sandbox]
        try:
            observer = await in_thread(partial(ProjectObserver, self._host.places.file_listings / sandbox))
            while True:
                waker.clear()
                services = self._services.read()
                request = services.data_requests.get(sandbox)
                if request is None:
                    await in_thread(observer.forget)
                    if not waker.is_set():
                        return
                    continue
                await self._respond(observer, sandbox, request, services)
                await waker.wait()
        finally:
            del self._wakers[sandbox], self._launches[sandbox]
            self.observations.pop(sandbox, None)
            self._responded()

    async def _respond(
        self, observer: ProjectObserver, sandbox: str, request: DataRequest, services: ServiceMap
    ) -> None:
        statuses = [status for status in self._statuses if status.name.startswith(f"{sandbox}/")]
        launches = list(self._launches[sandbox])
        project = await in_thread(partial(self._read_project, sandbox, request, services, statuses, launches))
        await in_thread(partial(observer.follow, request, project))
        if request.id in ("", self.observations.get(sandbox, DataObservation()).id):
            return
        try:
            observation = await in_thread(partial(observer.observe, request, project))
        except OSError as error:
            log.warning("cannot observe the data of %s: %s", sandbox, error)
            reason = f"{services.node} cannot observe the data"
            observation = DataObservation(id=request.id, unobserved=reason, file_doubt=reason)
        if not observation.work and (period := next(self._start_periods(request, statuses), None)):
            observation = replace(observation, work=period, only_start_period=True)
        self.observations[sandbox] = observation
        self._responded()

    def _start_periods(self, request: DataRequest, statuses: Iterable[InstanceStatus]) -> Iterator[str]:
        """Describe each new instance whose health check gives it more time."""
        now_s = process.boottime() + wall_offset_s()
        for status in statuses:
            entry = InstanceName.parse(status.name).process
            instance = self._instance_of(status.name)
            probe = None if instance is None else instance.container.readiness
            is_starting = entry in request.entries and status.state == "starting"
            if is_starting and probe is not None and now_s < status.since / 1000 + probe.slow_start_s:
                yield f"the `start_period` of {_service_of(entry)} is {probe.slow_start_s:g} s"

    def _read_project(
        self,
        sandbox: str,
        request: DataRequest,
        services: ServiceMap,
        statuses: Sequence[InstanceStatus],
        launches: Iterable[tuple[str, float]],
    ) -> Project:
        from manor.lithos.fingerprints.observer import Container, Project

        places = self._host.places
        records, _ = RecordStore(places.records).read_all()
        own = [record for record in records if record.name.startswith(f"{sandbox}/") and record.owner == "master"]
        containers = []
        starts = list(launches)
        for record in own:
            entry = InstanceName.parse(record.name).process
            starts.append((entry, record.started_at))
            with contextlib.suppress(OSError):  # it has exited
                pids = cgroups.processes(record.cgroup, recursive=True, at=self._host.layout) if record.cgroup else []
                containers.append(Container(_service_of(entry), places.files_of(record.id), pids))
        entries = [(InstanceName.parse(status.name).process, status.state) for status in statuses]
        own_services = [service for service in services.services.values() if service.sandbox == sandbox]
        backends = [backend for service in own_services for backend in service.backends.values()]
        local = [name for name, node in request.volumes.items() if node == services.node]
        return Project(
            volumes={name: partial(self._volume_path, sandbox, name) for name in local},
            containers=containers,
            own_hosts=set(self._own_hosts(sandbox, services)),
            starting_addresses=[address for backend in backends for address in backend.starting_addresses],
            started_ns=[(entry, int((started_at + wall_offset_s()) * 1e9)) for entry, started_at in starts],
            ready={entry for entry, _ in entries} - {entry for entry, state in entries if state not in _SERVING},
            exited={entry for entry, _ in entries} - {entry for entry, state in entries if state not in _EXITED},
        )

    def _own_hosts(self, sandbox: str, services: ServiceMap) -> Iterator[str]:
        for key, service in services.services.items():
            if service.sandbox == sandbox:
                yield from (name.lower() for name in (key.partition("/")[2], *service.aliases))
                yield virtual_ip(self._host.config, service)
                yield from (address for backend in service.backends.values() for address in backend.addresses)

    def _volume_path(self, sandbox: str, name: str) -> Path:
        own = own_volumes_of(self._host.config)
        volumes_dir = self._sandboxes.get(sandbox, SandboxConfig()).volumes_dir
        if volumes_dir is None:
            raise ManorError(f"the sandbox `{sandbox}` has no volumes")
        return replicated_path(f"{sandbox}/{name}", own) or Path(volumes_dir, name)


def _service_of(entry: str) -> str:
    return re.sub(rf"{ENTRY_SUFFIX}\Z", "", entry)
