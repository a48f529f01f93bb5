"""Publish the master's state: status.json, Prometheus metrics and the config log."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.host.kernel.files import append_whole, write_whole
from manor.host.lithos_files.processes import ProcessEntry, config_log_document
from manor.host.lithos_files.state import InstanceStatus, MasterStatus
from manor.lithos.log import log
from manor.lithos.master.bootstrap import MULTIPROC_DIR
from manor.model.data_observation import DataObservation
from manor.model.network.status import NetworkStatus
from manor.model.writable_layers import LayerUsage

# --- status.json ------------------------------------------------------------------------------------------------------

WRITE_EVERY_S: Final = 0.1
WRITE_SOON_S: Final = 0.05  # coalesces an exit and the restart into one write
WRITE_AGAIN_S: Final = 1.0  # after a failure, such as a full disk


class StatusPublisher:
    """Rewrites the file at each change, at most ten times a second, the last change included."""

    def __init__(
        self,
        path: Path,
        boot_id: str,
        look: Callable[[], tuple[InstanceStatus, ...]],
        routes_generation: Callable[[], int] = int,
        prepared_images: Callable[[], list[str]] = list,
        network: Callable[[], NetworkStatus] = NetworkStatus,
        data_observations: Callable[[], dict[str, DataObservation]] = dict,
        layers: Callable[[], dict[str, LayerUsage]] = dict,
    ) -> None:
        self._path = path
        self._boot_id = boot_id
        self._look = look
        self._routes_generation = routes_generation
        self._prepared_images = prepared_images
        self._network = network
        self._data_observations = data_observations
        self._layers = layers
        self._written: MasterStatus | None = None  # without its time
        self._last_at = float("-inf")
        self._timer: asyncio.TimerHandle | None = None
        self._failed = False

    def touch(self) -> None:
        """Schedule a write."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(loop.time() + WRITE_SOON_S, self._last_at + WRITE_EVERY_S), self.write)

    def hurry(self) -> None:
        """Schedule a write that ignores the rate limit."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(0, self.write)

    def write(self) -> None:
        """Write the file atomically now, if anything changed."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        content = MasterStatus(
            written=0,
            boot_id=self._boot_id,
            master=os.getpid(),
            instances=self._look(),
            routes_generation=self._routes_generation(),
            prepared_images=self._prepared_images(),
            network=self._network(),
            data_observations=self._data_observations(),
            layers=self._layers(),
        )
        if content == self._written:
            return
        self._last_at, self._written = asyncio.get_running_loop().time(), content
        status = msgspec.structs.replace(content, written=time.time_ns() // 1_000_000)
        try:
            write_whole(self._path, msgspec.json.encode(status) + b"\n")
            self._failed = False
        except OSError as error:
            if not self._failed:
                log.error("cannot write %s: %s", self._path, error.strerror)
            self._failed, self._written = True, None
            self._timer = asyncio.get_running_loop().call_later(WRITE_AGAIN_S, self.write)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


# --- metrics ----------------------------------------------------------------------------------------------------------

PER_ENTRY: Final = ("sandbox", "process")
METRICS_BYTES: Final = 65_536  # the least size of each file
ENTRY_BYTES: Final = 2048  # of one entry's series, with the longest names


class Metrics:
    """Metrics in prometheus_client's multiprocess files. Counters continue across reloads and crashes.

    The library reads its environment variable at import, so it is imported late.
    """

    def __init__(self, directory: Path, entries: int = 0) -> None:
        self.entries_max = max(METRICS_BYTES // ENTRY_BYTES, 2 * entries)  # an update runs two entries for each
        try:
            for kind in ("counter", "gauge_livesum"):
                _allocate(directory / f"{kind}_{os.getpid()}.db", self.entries_max * ENTRY_BYTES)
        except OSError as error:
            log.error("there are no metrics until the next restart: %s: %s", directory, error.strerror)
            os.environ.pop(MULTIPROC_DIR, None)
            self.entries_max = 0
        from manor.host.kernel.prometheus import CollectorRegistry, Counter, Gauge, multiprocess

        merge: Any = multiprocess.MultiProcessCollector.merge
        mark_dead: Any = multiprocess.mark_process_dead
        self._directory = directory
        registry = CollectorRegistry()
        self._starts = Counter("lithos_master_starts", "Starts and reloads of the master", registry=registry)
        self._counters = {
            "starts": Counter("lithos_starts", "Starts of processes", PER_ENTRY, registry=registry),
            "deaths": Counter("lithos_deaths", "Exits of processes", PER_ENTRY, registry=registry),
            "failures": Counter("lithos_failures", "Exits that were failures", PER_ENTRY, registry=registry),
            "crashes": Counter("lithos_crashes", "Failures of its own", PER_ENTRY, registry=registry),
            "oom_kills": Counter("lithos_oom_kills", "Exits caused by the OOM killer", PER_ENTRY, registry=registry),
            "unhealthy": Counter("lithos_unhealthy", "Stopped by a health probe", PER_ENTRY, registry=registry),
        }

        def gauge(name: str, text: str, labels: Iterable[str] = ()) -> Gauge:
            return Gauge(f"lithos_{name}", text, labels, registry=registry, multiprocess_mode="livesum")

        self._levels = (
            gauge("instances", "Configured instances", PER_ENTRY),
            gauge("running", "Instances with a running container", PER_ENTRY),
            gauge("ready", "Instances that are ready", PER_ENTRY),
        )
        self._retired = gauge("retired", "Running containers that are not configured and are being stopped")
        self._removals = gauge("removals", "Containers that have ended and are not removed yet")
        self._told: dict[str, tuple[int, int, int]] = {}
        for file in directory.glob("gauge_livesum_*.db"):
            pid = file.stem.rpartition("_")[2]
            if pid == str(os.getpid()):
                for metric in merge([str(file)], accumulate=False):
                    names = (f"{s.labels['sandbox']}/{s.labels['process']}" for s in metric.samples if s.labels)
                    self._told |= dict.fromkeys(names, (-1, -1, -1))
            elif not Path(f"/proc/{pid}").exists():
                mark_dead(pid, str(directory))

    def count_start(self) -> None:
        """Count a start or reload of the master."""
        self._starts.inc()

    def count(self, entry: str, counter: str, by: int) -> None:
        sandbox, _, process = entry.partition("/")
        self._counters[counter].labels(sandbox, process).inc(by)

    def set_levels(self, levels: Mapping[str, tuple[int, int, int]], *, retired: int, removals: int) -> None:
        """Set the gauges of configured, running and ready instances. Entries that have disappeared become 0."""
        self._retired.set(retired)
        self._removals.set(removals)
        for entry in {*levels, *self._told}:
            now = levels.get(entry, (0, 0, 0))
            if self._told.get(entry) != now:
                sandbox, _, process = entry.partition("/")
                for gauge, number in zip(self._levels, now, strict=True):
                    gauge.labels(sandbox, process).set(number)
                if entry in levels:  # so that a new one has all its series from the beginning
                    for counter in self._counters.values():
                        counter.labels(sandbox, process)
                if any(now):
                    self._told[entry] = now
                else:
                    self._told.pop(entry, None)

    def remove(self) -> None:
        for file in self._directory.glob("*.db"):
            file.unlink(missing_ok=True)


def _allocate(file: Path, size: int) -> None:
    """Preallocate a metrics file: the library uses mmap, where a full disk means SIGBUS. Raises OSError."""
    fd = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        os.posix_fallocate(fd, 0, max(size, os.fstat(fd).st_size))
    except OSError:
        if not os.fstat(fd).st_size:
            file.unlink()
        raise
    finally:
        os.close(fd)


# --- the history of processes files -----------------------------------------------------------------------------------

CONFIG_LOG_BYTES_MAX: Final = 10 * 2**20
LAST_LINE_BYTES_MAX: Final = 2 * 2**20


def append_config(path: Path, entries: Mapping[str, ProcessEntry]) -> None:
    """Append a processes file to the config log, unless it equals the last entry. Raises OSError."""
    document = config_log_document(entries).encode()
    path.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        length = os.fstat(fd).st_size
        tail = os.pread(fd, LAST_LINE_BYTES_MAX, max(0, length - LAST_LINE_BYTES_MAX))
        if tail.rstrip(b"\n").rpartition(b"\n")[2].partition(b" ")[2] == document:
            return
        append_whole(fd, time.strftime("%Y-%m-%dT%H:%M:%SZ ", time.gmtime()).encode() + document + b"\n")
        if length > CONFIG_LOG_BYTES_MAX:
            newer = os.pread(fd, length, length // 2)
            write_whole(path, newer[newer.index(b"\n") + 1 :], mode=0o640)
    finally:
        os.close(fd)
