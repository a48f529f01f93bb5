"""A rehearsal from the order to the report. Functions raise ManorError and OSError if the release cannot be tried."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.polling import polls
from manor.data.backup import databases, isolated
from manor.data.backup.model import Target
from manor.data.backup.node import Node
from manor.data.rehearsal import resources, workspace
from manor.data.rehearsal.databases import Observation, SqliteReader, find_server_reader
from manor.data.rehearsal.inventory import Reader
from manor.data.rehearsal.network import PrivateNetwork
from manor.data.rehearsal.services import (
    Member,
    ProjectCopy,
    describe_failure,
    find_socket_mounts,
    group_members,
    resolve_members,
)
from manor.data.rehearsal.volumes import Source, copy_volumes, find_sources
from manor.host.lithos_files.container import DataVolume, Persistent
from manor.host.volumes.disk.volume import Volume
from manor.lithos.instance.host import Host, prepare
from manor.lithos.master.bootstrap import read_master_config
from manor.model.rehearsal.messages import DatabaseResult, Health, Order, Report, ServiceResult, UnsupportedDatabase

# On the migrated data, a service of the running release gets so many times as long as it took before, or the minimum.
_SLOWER_START_MAX: Final = 3
_RESTART_WITHIN_S_MIN: Final = 20.0
_POLL_S: Final = 0.1

ShowStep = Callable[[str], None]


def rehearse(project: str, order: Order, show_step: ShowStep) -> Report:
    node = Node()
    role = node.schedule().role(project)
    # A project's token covers only the sandbox of that name, and only a release can choose its images.
    if not role.is_deployed or role.sandbox != project or role.declared_by != "release":
        raise ManorError(f"it knows no deployed Compose project `{project}`; see `manor status`")
    host = prepare(*read_master_config(node.master))
    running = resolve_members(host.places, project, order.running, "Daemon")
    migrations = resolve_members(host.places, project, order.migrations, "Command")
    new = resolve_members(host.places, project, order.new, "Daemon")
    members = [*running, *migrations, *new]

    with contextlib.ExitStack() as held:
        try:
            held.enter_context(workspace.locked(project, wait=False))
        except BlockingIOError:
            show_step(f"waiting for an earlier rehearsal of {project}")
            held.enter_context(workspace.locked(project))
        workspace.remove(project)
        sources, uncopied = find_sources(node, project, _mounted_volumes(members))
        _require_resources(host, project, order, sources)

        work = held.enter_context(workspace.created(project))
        show_step("copying the volumes")
        copy_volumes(sources, work)
        report = Report(
            copied_bytes=Volume(work / "volumes").size(),
            uncopied=uncopied | _host_paths(members),
            file_volumes=tuple(source.target.name for source in sources if not (source.servers or source.other_engine)),
        )

        network = PrivateNetwork(
            host.config.overlay_addresses, group_members(members, order.host_names), order.host_names
        )
        copy = ProjectCopy(host, workspace.job_of(project), work, network, order.min_age_s)
        return _Run(order, copy, sources, work, show_step).perform(report, running, migrations, new)


def _mounted_volumes(members: Sequence[Member]) -> set[str]:
    mounts = (volume for member in members for volume in member.instance.container.volumes.values())
    return {volume.name for volume in mounts if isinstance(volume, DataVolume) and volume.name}


def _host_paths(members: Sequence[Member]) -> dict[str, str]:
    """Return the mount points of the node's paths that the copy does without, and why."""
    paths: dict[str, str] = {}
    for member in members:
        written = (path for path, one in member.instance.container.volumes.items() if isinstance(one, Persistent))
        paths |= dict.fromkeys(written, "it is a writable path of the node")
        paths |= dict.fromkeys(find_socket_mounts(member.instance), "it is a path of the node with a socket")
    return paths


def _require_resources(host: Host, project: str, order: Order, sources: Sequence[Source]) -> None:
    usage = resources.measure_services(host, project)
    lineups = ([service.name for service in services] for services in (order.running, order.new))
    needed = resources.Resources(
        disk_bytes=sum(source.needed_bytes for source in sources),
        memory_bytes=max(resources.estimate_memory(names, order.databases, usage) for names in lineups),
    )
    resources.require_resources(needed, resources.measure_available(workspace.ROOT), workspace.ROOT)


@dataclasses.dataclass
class _Run:
    """The steps that run on the copy."""

    order: Order
    copy: ProjectCopy
    sources: Sequence[Source]
    work: Path
    show_step: ShowStep
    # These services of the running release were not healthy on the copy before the migration.
    unhealthy: dict[str, ServiceResult] = dataclasses.field(default_factory=dict)

    def perform(
        self, report: Report, running: Sequence[Member], migrations: Sequence[Member], new: Sequence[Member]
    ) -> Report:
        self.show_step("starting the running release")
        before = self.copy.bring_up(running, self._await_first_start)
        self.unhealthy = {service.name: service for service in before if service.failure is not None}
        start_times_s = dict(self.copy.start_times_s)

        self.show_step("reading the tables")
        observations = list(self._observe_databases())

        for migration in migrations:
            self.show_step(f"running {migration.name}")
            # As in a deployment, a migration starts only those of its dependencies that do not run yet.
            awaited = set(migration.process.after) - self.copy.containers.keys()
            added = self.copy.bring_up([member for member in new if member.name in awaited], self._await_new)
            if _has_failed(added):
                return replace(report, new=added)
            result = self.copy.run_migration(migration)
            report = replace(report, migrations=[*report.migrations, result])
            if result.failure is not None:
                return report

        # A service may migrate when it starts, so the tables are compared only afterwards.
        self.show_step("starting the new release")
        self.copy.stop_others(new, self.order.databases)
        report = replace(report, new=self.copy.bring_up(new, self._await_new))
        if _has_failed(report.new):
            return report
        self.show_step("comparing the tables")
        results = [observation.finish() for observation in observations]
        report = replace(report, databases=[*results, *self._unsupported_databases()])

        self.show_step("starting the running release on the migrated data")
        judged = [member for member in running if member.name not in self.unhealthy]
        self.copy.stop_others(judged, self.order.databases)
        again = self.copy.bring_up(
            judged,
            lambda member: self._await(
                member, max(_RESTART_WITHIN_S_MIN, _SLOWER_START_MAX * start_times_s[member.name])
            ),
        )
        return replace(report, running=[*again, *(ServiceResult(name, Health.UNKNOWN) for name in self.unhealthy)])

    def _await_first_start(self, member: Member) -> ServiceResult:
        if member.name not in self.order.databases:
            return self._await(member, self.order.up_timeout_s)
        # A database first replays its log.
        result = self._await(member, max(self.order.up_timeout_s, isolated.HEALTHY_WITHIN_S))
        if result.failure is not None and not self._serves(member.name):
            cause = f"the running release's {member.name} does not start on the copy: {result.failure.cause}"
            raise ManorError("\n    ".join([cause, *result.failure.output]))
        return result

    def _await_new(self, member: Member) -> ServiceResult:
        earlier = self.unhealthy.get(member.name)
        if earlier is not None and member.process in self.order.running:
            return replace(earlier, health=Health.UNKNOWN)
        result = self._await(member, self.order.up_timeout_s)
        return result if earlier is None or result.failure is None else replace(result, health=Health.UNKNOWN)

    def _await(self, member: Member, within_s: float) -> ServiceResult:
        """Wait for a service, and for its database: a health check may pass during the recovery from a crash."""
        result = self.copy.await_service(member, within_s)
        if result.failure is not None or not self._has_copied_server(member):
            return result
        container = self.copy.containers[member.name]
        within_s = max(within_s, isolated.HEALTHY_WITHIN_S)
        for _ in polls(within_s, _POLL_S):
            if not container.is_running:
                return ServiceResult(
                    member.name, Health.FAILED, describe_failure(container, str(container.await_exit()))
                )
            if self._serves(member.name):
                return result
        cause = f"its database takes no connections after {within_s:.0f} s"
        return ServiceResult(member.name, Health.FAILED, describe_failure(container, cause))

    def _has_copied_server(self, member: Member) -> bool:
        own = _mounted_volumes([member]) & {self.order.databases.get(member.name)}
        return any(source.servers and source.target.name in own for source in self.sources)

    def _serves(self, service: str) -> bool:
        """Return whether a service runs a database server on its copied volume, and that takes connections."""
        container = self.copy.containers.get(service)
        source = next((one for one in self.sources if one.target.name == self.order.databases[service]), None)
        if container is None or source is None or not container.is_running:
            return False
        target = self._copy_of(source)
        # The container may exit meanwhile.
        with contextlib.suppress(ManorError, OSError):
            servers = databases.servers_on(target.path, [container.record])
            return bool(servers) and all(
                databases.takes_connections(target, container.record, server.engine, is_listening=False)
                for server in servers
            )
        return False

    def _copy_of(self, source: Source) -> Target:
        return dataclasses.replace(source.target, path=self.copy.volumes / source.target.name)

    def _observe_databases(self) -> Iterator[Observation]:
        for source in self.sources:
            target = self._copy_of(source)
            records = [container.record for container in self.copy.containers.values()]
            on_copy = databases.servers_on(target.path, records) if source.servers else []
            served = {server.directory for server in (*source.running, *on_copy)}
            readers: dict[str, Callable[[], Reader]] = {}
            for directory, engine in source.servers.items():
                # A directory without a server is a leftover, such as the data from before an upgrade.
                if engine.rows is not None and directory in served:
                    name = self._name_database(source, directory)
                    readers[name] = partial(find_server_reader, self.copy, target, directory, engine)
            for path in source.sqlite_files:
                readers[f"{target.name}/{path}"] = partial(SqliteReader, target.path, path)
            for number, (name, find_reader) in enumerate(readers.items()):
                yield Observation(name, find_reader, self.work / f"tables-{target.name}-{number}")

    def _unsupported_databases(self) -> Iterator[DatabaseResult]:
        for source in self.sources:
            for directory, engine in source.servers.items():
                if engine.rows is None:
                    yield UnsupportedDatabase(self._name_database(source, directory), engine.name)
            if (other := source.other_engine) is not None and not other.is_schemaless:
                yield UnsupportedDatabase(source.target.name, other.name)

    def _name_database(self, source: Source, directory: str) -> str:
        """Return the name of a server's service in the new release, or its place if the volume has several."""
        services = [one.name for one in self.order.new if self.order.databases.get(one.name) == source.target.name]
        if len(services) == len(source.servers) == 1:
            return services[0]
        return os.path.normpath(f"{source.target.name}/{directory}")


def _has_failed(services: Sequence[ServiceResult]) -> bool:
    return any(service.health is Health.FAILED for service in services)
