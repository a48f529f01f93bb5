"""Start, check and replace the containers of a rehearsal: one instance of each service, and the migrations."""

from __future__ import annotations

import contextlib
import dataclasses
import graphlib
import itertools
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from manor.config.errors import ManorError
from manor.config.program_errors import without_middle
from manor.data.backup.scratch_container import ScratchContainer, find_probe, isolate
from manor.data.rehearsal.network import PrivateNetwork
from manor.host.container.launch import LaunchFailed
from manor.host.kernel.namespaces import in_network_namespace
from manor.host.lithos_files.container import Readonly
from manor.host.lithos_files.field_types import HOST_GATEWAY
from manor.host.lithos_files.master_config import Places
from manor.image_delivery.layers import missing_layers
from manor.lithos.errors import StartRefused
from manor.lithos.instance.host import Host
from manor.lithos.instance.hostname import hostname_of
from manor.lithos.instance.plan import HOSTS
from manor.lithos.network import dns
from manor.lithos.validation.machine_config import Alternate, read_configured
from manor.lithos.validation.results import Instance
from manor.model.rehearsal.messages import Failure, Health, MigrationResult, Process, ServiceResult

# Production's containers have 1024 shares and a weight of 100 by default, and come first.
_CPU_SHARES: Final = 128
_IO_WEIGHT: Final = 20
# A service may exit until another one is up, which its restart policy makes good in production.
_STARTS_MAX: Final = 3
_OUTPUT_LINES: Final = 20
_OUTPUT_BYTES: Final = 1 << 16
_SEARCHED_ENTRIES_MAX: Final = 10_000
_OWN_FILES: Final = "/.manor-rehearsal"
_START_LINE: Final = re.compile(r'----- Starting "')


class Member(NamedTuple):
    """A process of the order, as lithos would run it in production."""

    process: Process
    instance: Instance

    @property
    def name(self) -> str:
        return self.process.name


class _ScratchPlaces(Places, frozen=True, kw_only=True):
    """The node's paths, except that lithos and verwalter do not learn of the copy's shipped files."""

    scratch: Path

    @property
    def shipped(self) -> Path:
        return self.scratch / "shipped"

    @property
    def shipped_updates(self) -> Path:
        return self.scratch / "shipped-updates"


def resolve_members(places: Places, project: str, processes: Sequence[Process], kind: str) -> list[Member]:
    """Check processes against the project's sandbox, as lithos does before a start. Raises ManorError."""
    entries = {
        process.name: {"kind": kind, "image": process.image, "config": process.config, "variables": process.variables}
        for process in processes
    }
    configured = read_configured(places, Alternate(project, "the release", msgspec.json.encode(entries)), only=project)
    if configured.error is not None:
        raise ManorError(str(configured.error))
    sandbox = configured.sandboxes[project]
    for error in itertools.chain(sandbox.errors, *(entry.errors for entry in sandbox.entries.values())):
        raise ManorError(str(error))
    members = [Member(process, sandbox.entries[process.name].instances[0]) for process in processes]
    for member in members:
        if missing_layers(member.instance.image):
            raise ManorError(f"a layer of the image of {member.name} has not arrived; deploy again")
    return members


def find_socket_mounts(instance: Instance) -> list[str]:
    """Return the mount points of host paths with a socket near their top. Even a read-only one leads outside."""
    mounts = (planned for planned in instance.volumes if isinstance(planned.volume, Readonly))
    return [planned.mount_point for planned in mounts if planned.host and _has_socket(Path(planned.host.path))]


def _has_socket(top: Path) -> bool:
    paths = [top]
    for path in itertools.islice(paths, _SEARCHED_ENTRIES_MAX):
        if path.is_socket():
            return True
        if path == top or not path.is_symlink():
            # It is no directory, or it was deleted meanwhile.
            with contextlib.suppress(OSError):
                paths += itertools.islice(path.iterdir(), max(0, _SEARCHED_ENTRIES_MAX - len(paths)))
    return False


def group_members(members: Iterable[Member], names: Iterable[str]) -> dict[str, str]:
    """Return a group for each of these names and members. Those that share a network in production share a group."""
    groups = {name: name for name in names}
    for member in members:
        config = member.instance.container
        groups[member.name] = "/" if config.host_network else f"/{config.shared_network or member.name}/"
    return groups


class ProjectCopy:
    """The containers on the copy. `workspace.py` removes those that are left. Methods raise ManorError, OSError."""

    def __init__(self, host: Host, job: str, work: Path, network: PrivateNetwork, min_age_s: float) -> None:
        self._host = dataclasses.replace(host, places=_ScratchPlaces(**asdict(host.places), scratch=work))
        self._job, self._work, self._network, self._min_age_s = job, work, network, min_age_s
        self._numbers = itertools.count()
        self._processes: dict[str, Process] = {}
        self.volumes = work / "volumes"
        self.containers: dict[str, ScratchContainer] = {}
        # This is how long each service last took to become healthy.
        self.start_times_s: dict[str, float] = {}
        (work / "resolv.conf").write_text(f"nameserver {dns.ADDRESS}\noptions ndots:0\n")

    def stop_others(self, members: Sequence[Member], databases: Mapping[str, str]) -> None:
        """Stop the containers that are not like one of these members. A database gets the time to shut down."""
        wanted = {member.name: member.process for member in members}
        others = [
            name for name in self.containers if not (name in wanted and wanted[name].runs_like(self._processes[name]))
        ]
        for name in sorted(others, key=lambda name: name in databases):
            container = self.containers.pop(name)
            if name in databases and container.is_running:
                container.stop()
            container.close()

    def bring_up(
        self, members: Sequence[Member], await_service: Callable[[Member], ServiceResult]
    ) -> list[ServiceResult]:
        """Call `await_service` for each member, after the members that it depends on, and else at the same time."""
        by_name = {member.name: member for member in members}
        order = graphlib.TopologicalSorter({name: by_name.keys() & one.process.after for name, one in by_name.items()})
        try:
            order.prepare()
        except graphlib.CycleError as error:
            raise ManorError("the services depend on each other in a cycle; remove one `depends_on`") from error
        results: list[ServiceResult] = []
        with ThreadPoolExecutor(len(members) or 1) as pool:
            while order.is_active():
                names = order.get_ready()
                results += pool.map(await_service, [by_name[name] for name in names])
                order.done(*names)
        return results

    def await_service(self, member: Member, within_s: float) -> ServiceResult:
        """Start a service unless it runs, and wait until it is healthy."""
        started_at = time.monotonic()
        for starts_left in reversed(range(1 if member.instance.container.restart == "no" else _STARTS_MAX)):
            try:
                container = self._running_container(member)
            except (StartRefused, LaunchFailed) as error:
                return ServiceResult(member.name, Health.FAILED, Failure(f"it cannot start: {error}"))
            result = self._check(member, container, within_s)
            if result.failure is None or container.is_running or not starts_left:
                break
            time.sleep(member.instance.container.restart_timeout)
        self.start_times_s[member.name] = time.monotonic() - started_at
        return result

    def run_migration(self, member: Member) -> MigrationResult:
        try:
            container = self._start(member)
        except (StartRefused, LaunchFailed) as error:
            return MigrationResult(member.name, 0, Failure(f"it cannot start: {error}"))
        with contextlib.closing(container):
            started_at = time.monotonic()
            ending = container.await_exit()
            duration_s = time.monotonic() - started_at
        has_passed = ending.code in (0, *member.instance.container.normal_exit_codes)
        return MigrationResult(
            member.name, duration_s, None if has_passed else describe_failure(container, str(ending))
        )

    def _running_container(self, member: Member) -> ScratchContainer:
        if member.name in self.containers and not self.containers[member.name].is_running:
            self.containers.pop(member.name).close()
        if member.name not in self.containers:
            self.containers[member.name] = self._start(member)
            self._processes[member.name] = member.process
        return self.containers[member.name]

    def _check(self, member: Member, container: ScratchContainer, within_s: float) -> ServiceResult:
        probe = find_probe(container.instance)
        # Such a check only guesses a port. In production, the service counts as ready without it.
        is_guess = probe is not None and probe.probe.on_deadline == "ready"
        if probe is not None and is_guess:
            within_s = min(within_s, probe.probe.deadline)
        address = self._network.addresses[member.name]
        cause = in_network_namespace(
            self._network.namespace_of(member.name), lambda: container.await_healthy(within_s, self._min_age_s, address)
        )
        if cause is None:
            return ServiceResult(member.name, Health.STAYED_UP if probe is None else Health.HEALTHY)
        if not container.is_running:
            ending = container.await_exit()
            if ending.code == 0 and member.instance.container.restart != "always":
                return ServiceResult(member.name, Health.COMPLETED)
            cause = str(ending)
        elif is_guess:
            return ServiceResult(member.name, Health.STAYED_UP)
        elif container.check_failure:
            cause = f"{cause}: {container.check_failure}"
        return ServiceResult(member.name, Health.FAILED, describe_failure(container, cause))

    def _start(self, member: Member) -> ScratchContainer:
        name = f"rehearsal-{next(self._numbers)}"
        files = self._work / name
        files.mkdir()
        service = member.instance
        sockets = find_socket_mounts(service)
        mounts = {path: volume for path, volume in service.container.volumes.items() if path not in sockets}
        # lithos fills its own /etc/hosts with the addresses of production's services.
        mounts.setdefault(HOSTS, Readonly(path=f"{_OWN_FILES}/hosts"))
        config = replace(
            service.container, volumes=mounts, dns=(), dns_search=(), cpu_shares=_CPU_SHARES, io_weight=_IO_WEIGHT
        )
        limits = replace(
            service.limits,
            readonly_paths={**service.limits.readonly_paths, _OWN_FILES: str(files)},
            resolv_conf=str(self._work / "resolv.conf"),
        )
        instance = isolate(
            replace(service, container=config, limits=limits), name, self.volumes, config.shipped_volumes
        )
        (files / "hosts").write_text(self._hosts_file(member.name, instance))
        return in_network_namespace(
            self._network.namespace_of(member.name),
            lambda: ScratchContainer(instance, self._host, self._job, files / "output.log"),
        )

    def _hosts_file(self, member: str, instance: Instance) -> str:
        """Return a container's /etc/hosts. Its `extra_hosts` lead nowhere, but a program may need them to resolve."""
        lines = [("127.0.0.1", "localhost"), ("::1", "localhost")]
        for name, addresses in instance.container.extra_hosts.items():
            for address in [addresses] if isinstance(addresses, str) else addresses:
                lines.append(("127.0.0.1" if address == HOST_GATEWAY else address, name))
        own = {hostname_of(instance) or os.uname().nodename: self._network.addresses[member]}
        lines += [(address, name) for name, address in (own | self._network.hosts).items()]
        return "".join(f"{address} {name}\n" for address, name in lines)


def describe_failure(container: ScratchContainer, cause: str) -> Failure:
    """Return a failure with the last lines of the container's output."""
    with container.log.open("rb") as log:
        log.seek(max(0, log.seek(0, os.SEEK_END) - _OUTPUT_BYTES))
        lines = log.read().decode(errors="replace").splitlines()
    own = [line for line in lines if line.strip() and not _START_LINE.search(line)]
    return Failure(cause, tuple(map(without_middle, own[-_OUTPUT_LINES:])))
