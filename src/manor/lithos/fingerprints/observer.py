"""Observe one project's data on this node, and remember what its update has done to the files.

The files are listed before the update, and compared with that list when each new service becomes ready. What it
rewrites from then on is its ordinary work, and so is what the old release rewrites meanwhile. A SQLite database without
a ledger is treated like a plain file, because any write before that moment may be a migration.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from manor.config.errors import ManorError
from manor.host.databases.detection.running import RunningServer, servers_among
from manor.host.databases.engines import SERVERS
from manor.host.databases.schema import Unobservable
from manor.host.databases.sqlite import sqlite_fingerprint
from manor.host.kernel.files import closing_fd, write_whole
from manor.host.kernel.live_tree import opened_path
from manor.lithos.fingerprints.outside import describe_data_use, uses_outside_database
from manor.lithos.fingerprints.servers import ServerBusy, server_fingerprint
from manor.lithos.fingerprints.volume_scan import (
    SCAN_WITHIN_S,
    Listing,
    VolumeScan,
    files_open_for_update,
    find_rewritten,
    is_sqlite_written,
    scan_volume,
)
from manor.lithos.fingerprints.writers import Processes, WriterLog
from manor.lithos.instance.shipped_volumes import without_shipped_changes
from manor.lithos.stores.usage import one_process_each
from manor.model.data_observation import DataObservation, DataRequest, merge_observations

_FILE_CLOCK_LAG_NS: Final = 20 * 10**6
_SQLITE_FILES_MAX: Final = 20


class Container(NamedTuple):
    service: str
    # This is the container's runtime directory.
    files: Path
    pids: Collection[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Project:
    """A project on this node at one moment.

    Attributes:
        volumes: for each one here, a function that returns its directory. That raises ManorError or OSError.
        own_hosts: the names and addresses of its services.
        starting_addresses: those of its instances that are not ready.
        started_ns: when containers of its entries were launched.
        ready: the entries whose instances all are.
        exited: those with no instance that runs.
    """

    volumes: Mapping[str, Callable[[], Path]]
    containers: Collection[Container] = ()
    own_hosts: Collection[str] = ()
    starting_addresses: Collection[str] = ()
    started_ns: Collection[tuple[str, int]] = ()
    ready: Collection[str] = ()
    exited: Collection[str] = ()

    @property
    def processes(self) -> Processes:
        return {container.files: container.pids for container in self.containers}


class _Baseline(msgspec.Struct, kw_only=True):
    """It is stored, because lithos may reload during an update."""

    id: str
    listed_ns: int
    listings: dict[str, Listing]
    # This lists, by volume, the SQLite databases that have no migration ledger.
    without_ledger: dict[str, list[str]] = {}
    # This is the time of each entry's first start.
    started_ns: dict[str, int] = {}
    # These entries have become ready.
    compared: list[str] = []
    rewritten: str = ""


class ProjectObserver:
    """Observes one project. Its methods block."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._writers: dict[str, WriterLog] = {}
        self._baseline: _Baseline | None = None
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._baseline = msgspec.msgpack.decode(file.read_bytes(), type=_Baseline)

    def follow(self, request: DataRequest, project: Project) -> None:
        """Note the starts of the update's entries, and compare the files of those that have become ready."""
        baseline = self._baseline
        if baseline is None:
            return
        if baseline.id != request.baseline:
            self.forget()
            return
        for writers in self._writers.values():
            writers.catch_up(project.processes)
        known = len(baseline.started_ns), len(baseline.compared)
        for entry, started_ns in sorted(project.started_ns):
            if request.entries.get(entry) and started_ns >= baseline.listed_ns:
                baseline.started_ns.setdefault(entry, started_ns)
        for entry in sorted(baseline.started_ns.keys() & set(project.ready) - set(baseline.compared)):
            # After a failure, the next request compares them.
            with contextlib.suppress(Unobservable):
                for name, top, scan in _scan(project, request.entries[entry], {}):
                    self._compare(request, project, name, top, scan)
                baseline.compared.append(entry)
        if known != (len(baseline.started_ns), len(baseline.compared)):
            self._store()

    def forget(self) -> None:
        for writers in self._writers.values():
            writers.close()
        self._writers.clear()
        self._baseline = None
        with contextlib.suppress(OSError):
            self._file.unlink()

    def observe(self, request: DataRequest, project: Project) -> DataObservation:
        """Respond to a request."""
        servers = {container.files: one_process_each(servers_among(container.pids)) for container in project.containers}
        running = [server for found in servers.values() for server in found]
        parts = list(self._observe_volumes(request, project, running))
        for container in project.containers:
            parts += _observe_container(container, servers[container.files], project)
        return merge_observations(request.id, parts)

    def _observe_volumes(
        self, request: DataRequest, project: Project, running: Collection[RunningServer]
    ) -> Iterator[DataObservation]:
        is_first = request.id == request.baseline and self._baseline is None
        if is_first:
            self._baseline = _Baseline(id=request.id, listed_ns=time.time_ns(), listings={})
            written = request.written_volumes & project.volumes.keys()
            self._writers = {name: WriterLog(project.processes) for name in written}
        baseline = self._baseline
        try:
            for name, top, scan in _scan(project, project.volumes, self._writers if is_first else {}):
                if name in request.written_volumes:
                    if baseline is not None and is_first:
                        baseline.listings[name] = scan.files
                    elif baseline is not None:
                        self._compare(request, project, name, top, scan)
                    yield _judge_files(request, baseline, name, scan)
                    yield self._find_work(request, project, name, scan)
                yield from _find_unserved(name, top, scan, running)
                yield from _observe_sqlite(request, baseline if is_first else None, name, top, scan)
        except Unobservable as error:
            yield DataObservation(unobserved=str(error), file_doubt=str(error))
        if baseline is not None:
            self._store()
            yield DataObservation(rewritten=baseline.rewritten)

    def _compare(self, request: DataRequest, project: Project, name: str, top: int, scan: VolumeScan) -> None:
        """Record a file of a volume that the update may have rewritten before it was ready."""
        baseline = self._baseline
        assert baseline is not None
        since_ns = _suspect_since_ns(baseline, request, name)
        if baseline.rewritten or since_ns is None:
            return
        files = find_rewritten(top, baseline.listings.get(name, {}), scan.files, since_ns)
        if (writers := self._writers.get(name)) is not None:
            writers.catch_up(project.processes)
            files = itertools.filterfalse(writers.is_old_release_only, files)
        # A rollback brings back the files that the deployment itself has replaced.
        files = without_shipped_changes(project.volumes[name](), top, files)
        databases = (path for path in baseline.without_ledger.get(name, ()) if is_sqlite_written(top, path, since_ns))
        try:
            path = next(itertools.chain(files, databases), None)
        except OSError as error:
            raise Unobservable(f"the volume `{name}` cannot be read") from error
        if path is not None:
            baseline.rewritten = f"{path!a} in the volume `{name}` was changed or deleted before the release was ready"

    def _find_work(self, request: DataRequest, project: Project, name: str, scan: VolumeScan) -> DataObservation:
        """Report recent writes to a volume, if a new instance that is not ready may have made them."""
        baseline = self._baseline
        if baseline is None:
            return DataObservation()
        starting = baseline.started_ns.keys() - {*baseline.compared, *project.exited}
        writers = self._writers.get(name)
        written = (path for path in scan.recent if writers is None or not writers.is_old_release_only(path))
        if any(name in request.entries[entry] for entry in starting) and any(written):
            return DataObservation(work=f"files in the volume `{name}` are being written")
        return DataObservation()

    def _store(self) -> None:
        try:
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(self._file, msgspec.msgpack.encode(self._baseline), mode=0o600)
        except OSError:
            # An outdated file must not be taken up after a reload.
            with contextlib.suppress(OSError):
                self._file.unlink()


def _scan(
    project: Project, names: Collection[str], new_logs: Mapping[str, WriterLog]
) -> Iterator[tuple[str, int, VolumeScan]]:
    """Yield those of the volumes that are on this node, each with a descriptor. Raises Unobservable."""
    left_s = SCAN_WITHIN_S
    in_use = files_open_for_update(pid for container in project.containers for pid in container.pids)
    for name in sorted(project.volumes.keys() & set(names)):
        watch = new_logs[name].watch if name in new_logs else None
        began_at = time.monotonic()
        try:
            with closing_fd(os.open(project.volumes[name](), os.O_PATH | os.O_DIRECTORY)) as top:
                scan = scan_volume(top, name, in_use, began_at + left_s, watch)
                left_s -= time.monotonic() - began_at
                yield name, top, scan
        except (OSError, ManorError) as error:
            raise Unobservable(f"the volume `{name}` cannot be read") from error


def _suspect_since_ns(baseline: _Baseline, request: DataRequest, name: str) -> int | None:
    """Return from when a write to a volume may be a migration. None if no job or unready writer has started."""
    writers = [entry for entry, volumes in request.entries.items() if name in volumes]
    unready = [entry for entry in writers if entry not in baseline.compared]
    starts = [baseline.started_ns[entry] for entry in unready if entry in baseline.started_ns]
    if name in request.job_volumes and len(unready) == len(writers):
        starts.append(baseline.listed_ns)
    return min(starts) - _FILE_CLOCK_LAG_NS if starts else None


def _judge_files(request: DataRequest, baseline: _Baseline | None, name: str, scan: VolumeScan) -> DataObservation:
    """Describe a volume that the update can write to."""
    doubt = ""
    if scan.directories:
        doubt = f"the volume `{name}` holds data of {scan.directories[min(scan.directories)].name}"
    elif scan.other_store:
        doubt = f"the volume `{name}` holds a database that manor cannot read, {scan.other_store!a}"
    elif request.baseline and (baseline is None or name not in baseline.listings):
        doubt = f"the files of the volume `{name}` were not listed before the update"
    return DataObservation(file_doubt=doubt)


def _find_unserved(
    name: str, top: int, scan: VolumeScan, running: Collection[RunningServer]
) -> Iterator[DataObservation]:
    """Name a volume's data directories that no server has open."""
    for path, engine in scan.directories.items():
        if engine in SERVERS and not engine.is_schemaless and not _is_served(top, path, running):
            yield DataObservation(unobserved=f"no server runs on the data of {engine.name} in `{name}`")


def _observe_sqlite(
    request: DataRequest, new_baseline: _Baseline | None, name: str, top: int, scan: VolumeScan
) -> Iterator[DataObservation]:
    """Yield the fingerprints of a volume's SQLite files, and note in a new baseline which count as plain files."""
    if len(scan.sqlite) > _SQLITE_FILES_MAX:
        yield DataObservation(unobserved=f"the volume `{name}` has too many SQLite databases to check")
        return
    for path in scan.sqlite:
        shown = ascii(f"{name}/{path}")[1:-1]
        try:
            with opened_path(top, posixpath.dirname(path) or ".") as directory:
                if directory is None:
                    continue
                fingerprint = sqlite_fingerprint(directory, f"{name}/{path}")
        except (Unobservable, OSError):
            yield DataObservation(unobserved=f"the SQLite database {shown} cannot be read")
            continue
        yield DataObservation(schemas={shown: fingerprint.digest})
        if name in request.job_volumes:
            # A job runs beside the old release, so the time of a write does not tell whose it is.
            yield DataObservation(has_ledger=True) if fingerprint.has_ledger else _missing_ledger(shown)
        elif new_baseline is not None and not fingerprint.has_ledger:
            new_baseline.without_ledger.setdefault(name, []).append(path)


def _missing_ledger(database: str) -> DataObservation:
    reason = f"{database} has no migration table that manor knows, so a data migration would go unnoticed"
    return DataObservation(missing_ledger=reason)


def _is_served(top: int, path: str, running: Collection[RunningServer]) -> bool:
    with contextlib.suppress(OSError), opened_path(top, path) as found:
        return found is not None and any(os.path.samestat(os.fstat(found), server.status) for server in running)
    return False


def _observe_container(
    container: Container, servers: Collection[RunningServer], project: Project
) -> Iterator[DataObservation]:
    service = container.service
    if servers:
        yield DataObservation(data_sign=f"{service} runs {next(iter(servers)).engine.name}")
    elif (use := describe_data_use(container.pids)) is not None:
        yield DataObservation(data_sign=f"{service} {use}")
    if uses_outside_database(container.pids, project.own_hosts):
        yield DataObservation(unobserved=f"{service} uses a database that manor cannot observe")
    engines = [server.engine.name for server in servers if not server.engine.is_schemaless]
    if len(engines) > 1:
        yield DataObservation(unobserved=f"{service} runs several database servers")
    for engine in engines[:1]:
        try:
            fingerprint = server_fingerprint(container.files, service, engine, project.starting_addresses)
        except Unobservable as error:
            work = str(error) if isinstance(error, ServerBusy) else ""
            yield DataObservation(unobserved=str(error), work=work)
        else:
            yield DataObservation(schemas={service: fingerprint.digest}, has_ledger=fingerprint.has_ledger)
            for database in fingerprint.without_ledger:
                yield _missing_ledger(f"the database {database!a} in {service}")
