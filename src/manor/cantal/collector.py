"""The collector: a thread that scans all metric sources at every tick and appends to the store.

All methods may be called from any thread. A second thread, `storage`, seals full chunks, writes them to disk,
and feeds the archive.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np
import re2

from manor import VERSION
from manor.cantal.archive.archive import BYTES_MAX, KEEP_MS, Archive
from manor.cantal.clocks import Clocks, RealClocks, TickClock
from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.app_metrics import AppMetrics, Limits
from manor.cantal.sources.containers import Containers
from manor.cantal.sources.hardware import Hardware
from manor.cantal.sources.machine import MACHINE, net_dev_source
from manor.cantal.sources.processes import Processes
from manor.cantal.sources.readers import NO_COLUMNS, Descriptors, SeriesWriter, SourceReader, Tick
from manor.cantal.store.directory import StorageDirectory
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import SERIES_MAX, Store
from manor.host.kernel import process

SAVED_EVERY_MS: Final = 60_000  # bounds data loss on `kill -9`
SAVED_EVERY_TICKS: Final = 30  # saves more often when the interval is short
LOOKED_AT_CLOCKS_EVERY_MS: Final = 1_000  # a clock step may have moved the next tick far away
TIMESTAMP_TOLERANCE_MS: Final = 100  # samples read within this time share a timestamp
STOPPED_WITHIN_S: Final = 4.0
FAULTS_LOGGED_EVERY: Final = 1_800  # once an hour at the usual interval
EXIT_STORAGE_DIED: Final = 81
EXIT_SCAN_DIED: Final = 82

Sample: TypeAlias = tuple[Labels, float]
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """The validated `scan.*` settings of agent.yaml."""

    processes: int = 200
    containers: int = 500
    ignore_interfaces: tuple[str, ...] = ("veth.*",)
    ignore_mounts: tuple[str, ...] = ()
    textfile_directory: Path = Path("/var/lib/prometheus/node-exporter")


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectorOptions:
    """Collector settings."""

    node_name: str = "node"
    interval_ms: int = 2_000
    keep_history_ms: int = 3_600_000
    series_max: int = SERIES_MAX
    proc_root: Path = Path("/proc")
    sys_root: Path = Path("/sys")
    program_limits: Limits = field(default_factory=Limits)
    storage_dir: Path | None = None  # created and locked if given
    archive_keep_ms: int = KEEP_MS  # 0: no archive
    archive_bytes_max: int = BYTES_MAX
    scan: ScanOptions = field(default_factory=ScanOptions)


class Scanner:
    """Reads all metric sources of the machine. Blocking; runs in the scan thread."""

    def __init__(self, options: CollectorOptions) -> None:
        scan = options.scan
        proc, fds = options.proc_root, Descriptors()
        interfaces, mounts = _any_of(scan.ignore_interfaces), _any_of(scan.ignore_mounts)
        rows = (*MACHINE, net_dev_source(interfaces))
        self.machine = [SourceReader(row, os.fspath(proc), fds, {"job": "node"}, i) for i, row in enumerate(rows)]
        self.hardware = Hardware(
            proc, options.sys_root, scan.textfile_directory, ignored_interface=interfaces, ignored_mount=mounts
        )
        self.containers = Containers(proc, options.sys_root, fds, scan.containers)
        self.processes = Processes(proc, fds, scan.processes, options.keep_history_ms // options.interval_ms)
        self.programs = AppMetrics(proc, fds, options.program_limits)
        self.own: list[Callable[[], Iterable[Sample]]] = []
        self.others: list[Callable[[Tick], None]] = []  # additional sources
        self.errors: Counter[str] = Counter()  # by source
        self.boot_time_s = 0.0
        self._proc = proc
        self._own = SeriesWriter()
        self._own_columns = NO_COLUMNS

    def scan(self, tick: Tick) -> None:
        self._guarded("boot time", lambda: self._read_boot_time(tick))
        self._guarded("machine", lambda: self._scan_machine(tick))
        self.hardware.scan(tick, self._guarded)
        self._guarded("cgroups", lambda: self.containers.refresh(tick))
        self._guarded("processes", lambda: self.processes.scan(tick, self.boot_time_s, self.containers.container_of))
        self._guarded("containers", lambda: self._scan_containers(tick))
        self._guarded("programs", lambda: self.programs.scan(tick, self.processes.looked_at, self.processes.gone))
        for other in self.others:
            self._guarded("exchange", lambda other=other: other(tick))  # type: ignore[misc]
        self._guarded("own", lambda: self._scan_own(tick))

    def _guarded(self, name: str, scan: Callable[[], None]) -> None:
        """Run one source, logging its exceptions so that the other sources still run."""
        try:
            scan()
        except Exception:
            self.errors[name] += 1
            if self.errors[name] % FAULTS_LOGGED_EVERY == 1:
                _log.exception("scan.fault source=%s times=%d", name, self.errors[name])

    def _scan_machine(self, tick: Tick) -> None:
        there = []
        for feed in self.machine:
            if feed.scan(tick):
                there.append(feed)
            if feed.failed is not None:
                self.errors["machine"] += 1
                if self.errors["machine"] % FAULTS_LOGGED_EVERY == 1:
                    _log.warning("scan.unknown_shape %s", feed.failed)
        self.machine = there

    def _scan_containers(self, tick: Tick) -> None:
        self.containers.scan(tick)
        if tick.is_due(3):
            states = {process.pid: process.state for process in self.processes.table.processes}
            self.containers.scan_usage(tick, states, self.hardware.file_systems.by_device)

    def _scan_own(self, tick: Tick) -> None:
        found = [sample for ask in self.own for sample in ask()]
        labels = tuple(one for one, _ in found)
        if labels != self._own_columns.labels:
            self._own_columns = Columns(labels)
        self._own.put(tick, self._own_columns, np.array([value for _, value in found], np.float64))

    def _read_boot_time(self, tick: Tick) -> None:
        """Refresh the boot time occasionally: it changes only on a clock step, and /proc/stat can be large."""
        if tick.number % 30 == 1:
            text = (self._proc / "stat").read_text()
            self.boot_time_s = next(float(line[6:]) for line in text.splitlines() if line.startswith("btime "))


def _any_of(patterns: tuple[str, ...]) -> Callable[[str], bool]:
    compiled = [re2.compile(pattern) for pattern in patterns]
    return lambda name: any(pattern.fullmatch(name) for pattern in compiled)


@dataclass(frozen=True, slots=True)
class LastTick:
    """One completed pass."""

    number: int  # counts passes of this process from 1
    time_ms: int
    duration_s: float


class Collector:
    """Owns the scan thread, the storage thread and the store.

    Raises on construction: StorageUnusable (exit status 2) if the storage directory cannot be used or is locked.
    """

    def __init__(self, options: CollectorOptions, clocks: Clocks | None = None) -> None:
        self.options = options
        table = SeriesTable(options.series_max, {"instance": options.node_name})
        self.store = Store(table, options.interval_ms, options.keep_history_ms)
        self.scanner = Scanner(options)
        self.scanner.own.append(self._own_samples)
        self.storage: StorageDirectory | None = None
        self.archive: Archive | None = None
        self.last_tick: LastTick | None = None
        self._clocks = clocks or RealClocks()
        if options.storage_dir is not None:
            self.storage = StorageDirectory(options.storage_dir)
            self.storage.load_into(self.store, self._clocks.wall_ms())
            if options.archive_keep_ms:
                self.archive = Archive(
                    options.storage_dir / "archive",
                    self.store,
                    options.node_name,
                    options.archive_keep_ms,
                    options.archive_bytes_max,
                )
        self.tick_clock = TickClock(options.interval_ms, self.store.newest_tick)
        self._on_death: Callable[[int, BaseException], None] = lambda _status, _error: None
        self._last_completed = self._clocks.boot_ms()
        self._stopping = threading.Event()
        self._ticked = threading.Event()
        self._threads: tuple[threading.Thread, ...] = ()

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def start(self, on_death: Callable[[int, BaseException], None] = lambda _status, _error: None) -> None:
        """Start the threads. `on_death` is called with an exit status if one of them crashes."""
        self._on_death = on_death
        self._threads = (
            threading.Thread(target=self._run, args=("scan", self._scan_forever, EXIT_SCAN_DIED), daemon=True),
            threading.Thread(target=self._run, args=("storage", self._store_forever, EXIT_STORAGE_DIED), daemon=True),
        )
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop the threads and flush history to disk. Idempotent; returns within 5 s."""
        if self._stopping.is_set():
            return
        self._stopping.set()
        self._ticked.set()
        for thread in self._threads:
            thread.join(STOPPED_WITHIN_S)
        if self.storage is not None:
            self.store.seal_full()
            self.storage.save(self.store, last=True)
            if not any(thread.is_alive() for thread in self._threads):  # the archive has one writer
                self._record_archive(last=True)
            self.storage.close()

    def scan_age_ms(self) -> int:
        """Time since the last completed pass; since the start if there was none."""
        return self._clocks.boot_ms() - self._last_completed

    def missing_permissions(self) -> list[str]:
        """List what cannot be collected without root."""
        if os.geteuid() == 0:
            return []
        return [
            "environments of other users' processes, and so their application metrics",
            "disk I/O of other users' processes",
        ]

    # -- the scan thread -----------------------------------------------------------------------------------------------

    def _run(self, name: str, work: Callable[[], None], exit_status: int) -> None:
        process.set_name(name)
        try:
            work()
        except BaseException as error:
            _log.exception("collector.died thread=%s", name)
            self._on_death(exit_status, error)

    def _scan_forever(self) -> None:
        while not self._stopping.is_set():
            wait_ms = self.step()
            if wait_ms > 0:
                self._clocks.wait(self._stopping, min(wait_ms, LOOKED_AT_CLOCKS_EVERY_MS))

    def step(self) -> int:
        """Scan if a tick is due. Returns the ms until the next tick, or 0 after a scan."""
        wall = self._clocks.wall_ms()
        moved = self.tick_clock.observe(wall, self._clocks.boot_ms())
        if moved:
            _log.warning("clock.stepped ms=%d; stored ticks are moved along", moved)
            self.store.shift(moved)
            if self.storage is not None:
                self.storage.rewrite_all()
        due = self.tick_clock.due(wall)
        if due > wall:
            return due - wall
        began, interval = self._clocks.boot_ms(), self.options.interval_ms
        if self.last_tick is not None:  # after a late scan, samples taken moments apart would give erratic rates
            rest = max(interval // 2 - round(self.last_tick.duration_s * 1000), interval // 20)
            if (pause := self._last_completed + rest - began) > 0:
                return pause
        self.tick_clock.started(due)
        number = self.last_tick.number + 1 if self.last_tick else 1
        tick = Tick(self.store.table, number, due, lambda: wall + self._clocks.boot_ms() - began)
        self.scanner.scan(tick)
        for row in tick.rows(self.store.newest_tick, TIMESTAMP_TOLERANCE_MS):
            self.store.append(*row)
        self._last_completed = self._clocks.boot_ms()
        self.last_tick = LastTick(tick.number, due, (self._last_completed - began) / 1000)
        self._ticked.set()
        return 0

    def _own_samples(self) -> Iterable[Sample]:
        table, job = self.store.table, {"job": "cantal"}
        yield labels_of("up", job="node"), 1.0
        yield labels_of("machine_cpu_cores", job="cadvisor"), float(os.cpu_count() or 1)
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        yield labels_of("machine_memory_bytes", job="cadvisor"), float(memory)
        yield labels_of("cantal_build_info", job, version=VERSION), 1.0
        yield labels_of("cantal_scan_duration_seconds", job), self.last_tick.duration_s if self.last_tick else 0.0
        yield labels_of("cantal_scans_skipped_total", job), float(self.tick_clock.skipped)
        for source, count in sorted(self.scanner.errors.items()):
            yield labels_of("cantal_scan_errors_total", job, source=source), float(count)
        yield labels_of("cantal_series", job), float(len(table))
        for reason, count in sorted(table.refused.items()):
            yield labels_of("cantal_series_refused_total", job, reason=reason), float(count)
        yield labels_of("cantal_store_bytes", job), float(self.store.stored_bytes())
        yield labels_of("cantal_storage_errors_total", job), float(self.storage.errors if self.storage else 0)
        if self.archive is not None:
            yield labels_of("cantal_archive_bytes", job), float(self.archive.size)
            yield labels_of("cantal_archive_errors_total", job), float(self.archive.errors)
        yield labels_of("cantal_containers_skipped", job), float(self.scanner.containers.skipped)

    # -- the storage thread --------------------------------------------------------------------------------------------

    def _store_forever(self) -> None:
        saved_at = self._clocks.boot_ms()
        saved_every = min(SAVED_EVERY_MS, SAVED_EVERY_TICKS * self.options.interval_ms)
        while not self._stopping.is_set():
            self._ticked.wait()
            self._ticked.clear()
            sealed = self.store.seal_full()
            now = self._clocks.boot_ms()
            is_due = self.archive is not None and self.archive.error is None and self.archive.is_due()
            if self.storage is not None and (sealed or is_due or now - saved_at >= saved_every):
                self.storage.save(self.store)
                self._record_archive()  # second: after a crash, the saved samples are the counters' baselines
                saved_at = now

    def _record_archive(self, *, last: bool = False) -> None:
        if self.archive is None:
            return
        try:
            self.archive.record(last=last)
        except Exception as error:  # the agent also detects failed nodes, which matters more than history
            self.archive.report(error)
