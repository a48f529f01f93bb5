"""Container metrics from cgroups, with cAdvisor's names.

cgroup v1, v2 and hybrid layouts are supported. The hierarchies are overlaid: one path is one container, and each metric
comes from the hierarchy that has its file. The tables at the end map files to metrics.
"""

from __future__ import annotations

import os
import re
import select
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.machine import RECEIVED, SENT, parse_net_dev, parse_pressure
from manor.cantal.sources.readers import (
    NO_COLUMNS,
    NOT_A_NUMBER,
    SLOW,
    Descriptors,
    FileSource,
    Reading,
    SeriesWriter,
    SourceReader,
    Tick,
    floats,
    text_of,
)
from manor.cantal.store.series import Columns, labels_of
from manor.kernel.cgroups import Layout, parse_layout
from manor.kernel.mounts import parse_mount

LISTED_EVERY: Final = 5  # ticks; directory mtimes are too coarse to reveal every change
GROUPS_MAX: Final = 20_000  # per hierarchy
DEPTH_MAX: Final = 32
CONTROLLERS: Final = ("memory", "cpu", "cpuacct", "pids", "blkio", "name=systemd")
UNITS: Final = (".service", ".scope")
JOB: Final = "cadvisor"

_LITHOS = re.compile(r"(?P<sandbox>[^:]+):(?P<process>[^:]+)\.(?P<number>\d+)\.scope")


@dataclass(eq=False)
class Container:
    """One cgroup and its state between ticks."""

    id: str  # path of the group, `/system.slice/nginx.service`
    name: str  # `nginx`
    lithos: Mapping[str, str]  # `sandbox`, `process`, `instance_name` if lithos started it
    feeds: list[SourceReader] = field(default_factory=list)
    network: tuple[int, SourceReader] | None = None  # of the process with this pid
    pids: dict[int, float] = field(default_factory=dict)  # with their start, seconds since 1970
    started: float | None = None
    has_series: bool = False

    @property
    def labels(self) -> dict[str, str]:
        """Labels of the container's own series."""
        return {"job": JOB, "id": self.id, "name": self.name, **self.lithos}

    @property
    def labels_of_members(self) -> dict[str, str]:
        """Labels added to its process and application series."""
        return {"container": self.name, **self.lithos}


def container_at(path: str, foreign: Set[str] = frozenset()) -> Container:
    last = text_of(os.fsencode(path.rpartition("/")[2]))  # cgroup names can be any bytes
    name = last
    for unit in UNITS:
        name = name.removesuffix(unit)
    found = _LITHOS.fullmatch(last) if path not in foreign else None
    lithos = {}
    if found:
        lithos = {"sandbox": found["sandbox"], "process": found["process"], "instance_name": name.replace(":", "/", 1)}
    return Container(path, name, lithos)


def named_by(path: str, foreign: Set[str] = frozenset()) -> str | None:
    """Return the container that owns a cgroup: the lithos scope, or else the outermost systemd unit.

    `foreign` lists cgroups that imitate lithos's naming but belong to another user.
    """
    words = path.split("/")
    units = [depth for depth, word in enumerate(words) if word.endswith(UNITS)]
    ours = [depth for depth in units if _LITHOS.fullmatch(words[depth]) and "/".join(words[: depth + 1]) not in foreign]
    chosen = ours[-1:] or units[:1]
    return "/".join(words[: chosen[0] + 1]) if chosen else None


class Tree:
    """One hierarchy on disk: which of its groups are containers."""

    def __init__(self, root: Path) -> None:
        self.root = os.fspath(root)
        self.containers: frozenset[str] = frozenset()
        self.parents: frozenset[str] = frozenset()  # groups that have others below them
        self.foreign: set[str] = set()  # named as if they were lithos', but made by another user than the tree
        self._times: dict[str, int] = {}
        self._listed_ago = LISTED_EVERY

    def refresh(self) -> None:
        """List the tree again if need be."""
        self._listed_ago += 1
        if self._listed_ago >= LISTED_EVERY or self._is_changed():
            self._listed_ago = 0
            self._times, parents = {}, set[str]()
            self.foreign = set()
            self.containers = frozenset(self._walk(parents))
            self.parents = frozenset(parents)

    def _is_changed(self) -> bool:
        try:
            return any(os.stat(path).st_mtime_ns != time for path, time in self._times.items())
        except OSError:
            return True

    def _walk(self, parents: set[str]) -> Iterator[str]:
        waiting, seen, owner = [""], 0, None
        while waiting and seen < GROUPS_MAX:
            group = waiting.pop()
            seen += 1
            path = self.root + group
            try:
                status = os.stat(path)
                self._times[path] = status.st_mtime_ns
                owner = status.st_uid if owner is None else owner
                if status.st_uid != owner and _LITHOS.fullmatch(group.rpartition("/")[2]):
                    self.foreign.add(group)
                with os.scandir(path) as entries:
                    below = [f"{group}/{entry.name}" for entry in entries if entry.is_dir(follow_symlinks=False)]
            except OSError:  # removed meanwhile
                continue
            if below:
                parents.add(group)
            named = named_by(group, self.foreign)
            if named is not None:
                if named == group:
                    yield group
            elif group and not below and self._has_processes(path):
                yield group
            if group.count("/") < DEPTH_MAX:
                waiting += below

    def _has_processes(self, path: str) -> bool:
        try:
            with open(f"{path}/cgroup.procs", "rb") as file:
                return bool(file.read(1))
        except OSError:
            return False


class Containers:
    """All containers of one machine. One thread."""

    def __init__(self, proc_root: Path, sys_root: Path, fds: Descriptors, most: int = 500) -> None:
        self.layout = "none"  # v1, v2, hybrid
        self.known: dict[str, Container] = {}
        self.skipped = 0  # containers that have no series
        self.errors = 0  # texts that could not be understood
        self._proc_root = proc_root
        self._sys_root = sys_root
        self._fds = fds
        self._most = most
        self._mounts = -1
        self._poll = select.poll()
        self._trees: dict[str, tuple[Tree, tuple[GroupFile, ...]]] = {}
        self._order: tuple[str, ...] = ()  # controllers, as a process's group is looked up
        self._general = SeriesWriter()
        self._columns = NO_COLUMNS
        self._foreign: frozenset[str] = frozenset()
        self._members: tuple[Container, ...] = ()
        self._own_network = _namespace(proc_root, "self")

    # -- discovery -----------------------------------------------------------------------------------------------------

    def refresh(self, tick: Tick) -> None:
        """Find out which containers there are now."""
        if self._mounts < 0 or any(events & (select.POLLERR | select.POLLPRI) for _, events in self._poll.poll(0)):
            self._detect(tick)
        for tree, _ in self._trees.values():
            tree.refresh()
        self._foreign = frozenset().union(*(tree.foreign for tree, _ in self._trees.values()))
        there = {group for tree, _ in self._trees.values() for group in tree.containers}
        parents = {group for tree, _ in self._trees.values() for group in tree.parents}
        # An unnamed cgroup must be a leaf in every hierarchy.
        there -= {group for group in there & parents if named_by(group, self._foreign) is None}
        for gone in self.known.keys() - there:
            self._close(self.known.pop(gone), tick)
        for new in sorted(there - self.known.keys()):
            self.known[new] = container_at(new, self._foreign)
        self._give_series(tick)

    def _detect(self, tick: Tick) -> None:
        if self._mounts < 0:
            try:
                self._mounts = os.open(self._proc_root / "self" / "mountinfo", os.O_RDONLY | os.O_CLOEXEC)
            except OSError:
                return
            self._poll.register(self._mounts, select.POLLERR | select.POLLPRI)
        with open(self._mounts, "rb", closefd=False) as file:
            file.seek(0)
            lines = file.read().decode("utf-8", "surrogateescape").splitlines()
        layout = parse_layout(map(parse_mount, lines))
        for container in self.known.values():
            self._close(container, tick)
        self.known = {}
        self.layout = layout.kind.value if layout.mounted else "none"
        self._trees = {str(root): (Tree(self._seen_here(root)), _rows_of(layout, root)) for root in layout.hierarchies}
        self._order = (*(name for name in CONTROLLERS if name in layout.controllers), "")

    def _seen_here(self, mount_point: Path) -> Path:
        """Where the host's /sys is for us."""
        try:
            return self._sys_root / mount_point.relative_to("/sys")
        except ValueError:
            return mount_point

    def _give_series(self, tick: Tick) -> None:
        """Start collecting new containers up to the limit, lithos's first."""
        without = [container for container in self.known.values() if not container.has_series]
        room = self._most - (len(self.known) - len(without))
        for container in sorted(without, key=lambda one: not one.lithos)[: max(room, 0)]:
            container.has_series = True
            for tree, rows in self._trees.values():
                for phase, row in enumerate(rows):
                    source = row(container, self._device_name)
                    directory = tree.root + container.id
                    container.feeds.append(SourceReader(source, directory, self._fds, container.labels, phase))
        self.skipped = max(0, len(without) - max(room, 0))

    def _close(self, container: Container, tick: Tick) -> None:
        for feed in container.feeds:
            feed.close(tick)
        if container.network is not None:
            container.network[1].close(tick)
        container.feeds, container.network = [], None

    def container_of(self, text: str) -> Container | None:
        """The container that a process with this /proc/PID/cgroup is in."""
        paths = {name: line.split(":", 2)[2] for line in text.splitlines() for name in line.split(":", 2)[1].split(",")}
        for name in self._order:
            path = paths.get(name, "/")
            found = self.known.get(named_by(path, self._foreign) or path)
            if found is not None:
                return found
        return None

    # -- metrics -------------------------------------------------------------------------------------------------------

    def scan(self, tick: Tick) -> None:
        """Read the controllers' files. Processes must already be assigned to their containers."""
        members = tuple(container for container in self.known.values() if container.has_series)
        for container in members:
            container.feeds = [feed for feed in container.feeds if feed.scan(tick)]
            self.errors += sum(feed.failed is not None for feed in container.feeds)
            self._scan_network(container, tick)
            if container.started is None and container.pids:
                container.started = min(container.pids.values())
        if members != self._members:
            names = ("container_processes", "container_last_seen", "container_start_time_seconds")
            self._columns = Columns([labels_of(name, one.labels) for one in members for name in names])
            self._members = members
        values = [
            (len(one.pids), tick.time_ms / 1000, NOT_A_NUMBER if one.started is None else one.started)
            for one in members
        ]
        numbers = np.array(values, np.float64).ravel()
        self._general.put(tick, self._columns, numbers, ~np.isnan(numbers))

    def _scan_network(self, container: Container, tick: Tick) -> None:
        """The interfaces of its oldest process, if it has a network of its own."""
        oldest = min(container.pids, key=lambda pid: (container.pids[pid], pid), default=None)
        if container.network is not None and container.network[0] != oldest:
            container.network[1].close(tick)
            container.network = None
        if oldest is None:
            return
        if container.network is None:
            theirs = _namespace(self._proc_root, oldest)
            apart = theirs is not None and theirs != self._own_network
            source = NETWORK if apart else NO_NETWORK
            container.network = oldest, SourceReader(source, f"{self._proc_root}/{oldest}", self._fds, container.labels)
        container.network[1].scan(tick)

    def _device_name(self, number: str) -> str:
        """`8:0` -> `/dev/sda`; the number itself if nobody knows it."""
        try:
            return "/dev/" + os.readlink(self._sys_root / "dev" / "block" / number).rpartition("/")[2]
        except OSError:
            return number


def _namespace(proc_root: Path, pid: int | str) -> int | None:
    try:
        return os.stat(f"{proc_root}/{pid}/ns/net").st_ino
    except OSError:
        return None


def _network_labels(interfaces: Sequence[bytes]) -> list[Labels | None]:
    names = {"bytes": "bytes", "packets": "packets", "drop": "packets_dropped", "errs": "errors"}
    columns = [("receive", column) for column in RECEIVED] + [("transmit", column) for column in SENT]
    return [
        labels_of(f"container_network_{way}_{names[column]}_total", interface=text_of(interface))
        if column in names and interface != b"lo"
        else None
        for interface in interfaces
        for way, column in columns
    ]


NETWORK: Final = FileSource(("net/dev",), parse_net_dev, _network_labels)
NO_NETWORK: Final = FileSource((), lambda: Reading((), np.zeros(0)), lambda _shape: [])

# -- files of a group --------------------------------------------------------------------------------------------------

DeviceName = Callable[[str], str]
GroupFile = Callable[[Container, DeviceName], FileSource]


@dataclass(frozen=True)
class Metric:
    """One number: its name without `container_`, what it is divided by, further labels."""

    name: str
    over: float = 1.0
    labels: Mapping[str, str] = field(default_factory=dict)

    def series(self, **more: str) -> Labels:
        return labels_of(f"container_{self.name}", self.labels, **more)


def pairs(file: str, metrics: Mapping[str, Metric], period: int = 1) -> GroupFile:
    """Lines of a name and a number, of which some are kept."""
    by_name = {name.encode(): metric for name, metric in metrics.items()}
    pattern = re.compile(rb"^(" + b"|".join(by_name) + rb") (\d+)$", re.MULTILINE)

    def parse(text: bytes) -> Reading:
        found = pattern.findall(text)
        names = tuple(name for name, _ in found)
        return Reading(names, np.array([float(number) / by_name[name].over for name, number in found]))

    source = FileSource((file,), parse, lambda names: [by_name[name].series() for name in names], period)
    return lambda _container, _device: source


def single(file: str, metric: Metric, period: int = 1, *, unlimited: float = 0.0) -> GroupFile:
    """A file that is one number; `max` and numbers too large to be meant (v1) are `unlimited`."""

    def parse(text: bytes) -> Reading:
        word = text.strip()
        number = float("inf") if word == b"max" else float(word)
        return Reading((), np.array([unlimited if number >= 2**60 or number < 0 else number / metric.over]))

    source = FileSource((file,), parse, lambda _shape: [metric.series()], period, sparse=np.isnan(unlimited))
    return lambda _container, _device: source


def working_set(usage: str, inactive: str) -> GroupFile:
    """Memory usage minus inactive page cache."""
    pattern = re.compile(rb"^" + inactive.encode() + rb" (\d+)$", re.MULTILINE)

    def parse(used: bytes, stat: bytes) -> Reading:
        found = pattern.search(stat)
        return Reading((), np.array([max(0.0, float(used) - float(found[1] if found else 0))]))

    name = Metric("memory_working_set_bytes")
    source = FileSource((usage, "memory.stat"), parse, lambda _shape: [name.series()], SLOW)
    return lambda _container, _device: source


def _weight(text: bytes) -> Reading:
    """`cpu.weight` in the unit of v1."""
    return Reading((), np.array([float(2 + (int(text) - 1) * 262142 // 9999)]))


def _cpu_max(text: bytes) -> Reading:
    """`QUOTA PERIOD`, QUOTA perhaps `max`."""
    quota, period = text.split()
    return Reading((), np.array([NOT_A_NUMBER if quota == b"max" else float(quota), float(period)]))


def _fixed_row(file: str, parse: Callable[[bytes], Reading], *names: str) -> GroupFile:
    found = [Metric(name).series() for name in names]
    source = FileSource((file,), parse, lambda _shape: found, SLOW, sparse=True)
    return lambda _container, _device: source


_IO_WORDS: Final = {
    b"rbytes": "fs_reads_bytes_total", b"wbytes": "fs_writes_bytes_total",
    b"rios": "fs_reads_total", b"wios": "fs_writes_total",
}  # fmt: skip
_IO_V2 = re.compile(rb"(rbytes|wbytes|rios|wios)=(\d+)")
_IO_V1 = re.compile(rb"^(\d+:\d+) (Read|Write) (\d+)$", re.MULTILINE)


def _io(file: str, found_in: Callable[[bytes], Iterable[tuple[bytes, str, bytes]]]) -> GroupFile:
    """Numbers by device. `found_in` gives device, name and number of each."""

    def parse(text: bytes) -> Reading:
        found = list(found_in(text))
        return Reading(tuple((device, name) for device, name, _ in found), floats(number for _, _, number in found))

    def row(_container: Container, device_name: DeviceName) -> FileSource:
        def labels(shape: Sequence[tuple[bytes, str]]) -> list[Labels]:
            return [Metric(name).series(device=device_name(device.decode())) for device, name in shape]

        return FileSource((file,), parse, labels)

    return row


def _io_v2(text: bytes) -> Iterator[tuple[bytes, str, bytes]]:
    for line in text.splitlines():
        device, _, rest = line.partition(b" ")
        for word, number in _IO_V2.findall(rest):
            yield device, _IO_WORDS[word], number


def _io_v1(kind: str) -> Callable[[bytes], Iterator[tuple[bytes, str, bytes]]]:
    return lambda text: (
        (device, f"fs_{'reads' if word == b'Read' else 'writes'}{kind}_total", n)
        for device, word, n in _IO_V1.findall(text)
    )


def _pressure(resource: str) -> GroupFile:
    names = {b"some": Metric(f"pressure_{resource}_waiting_seconds_total"),
             b"full": Metric(f"pressure_{resource}_stalled_seconds_total")}  # fmt: skip
    source = FileSource(
        (f"{resource}.pressure",), parse_pressure, lambda shape: [names[n].series() for n in shape], SLOW
    )
    return lambda _container, _device: source


def _faults(prefix: str) -> dict[str, Metric]:
    return {
        f"{prefix}{name}": Metric("memory_failures_total", labels={"failure_type": name, "scope": "hierarchy"})
        for name in ("pgfault", "pgmajfault")
    }


_CPU_TOTAL = Metric("cpu_usage_seconds_total", 1e6, {"cpu": "total"})
_PERIODS = {
    "nr_periods": Metric("cpu_cfs_periods_total"),
    "nr_throttled": Metric("cpu_cfs_throttled_periods_total"),
}
_THROTTLED = "cpu_cfs_throttled_seconds_total"

V2: Final[tuple[GroupFile, ...]] = (
    pairs(
        "cpu.stat",
        {
            "usage_usec": _CPU_TOTAL,
            "user_usec": Metric("cpu_user_seconds_total", 1e6),
            "system_usec": Metric("cpu_system_seconds_total", 1e6),
            "throttled_usec": Metric(_THROTTLED, 1e6),
            **_PERIODS,
        },
    ),
    single("memory.current", Metric("memory_usage_bytes")),
    working_set("memory.current", "inactive_file"),
    pairs("memory.stat", {"anon": Metric("memory_rss"), "file": Metric("memory_cache"), **_faults("")}, SLOW),
    single("memory.swap.current", Metric("memory_swap"), SLOW),
    single("memory.peak", Metric("memory_max_usage_bytes"), SLOW),
    pairs("memory.events", {"oom_kill": Metric("oom_events_total")}),
    single("memory.max", Metric("spec_memory_limit_bytes"), SLOW),
    _fixed_row("cpu.max", _cpu_max, "spec_cpu_quota", "spec_cpu_period"),
    _fixed_row("cpu.weight", _weight, "spec_cpu_shares"),
    _io("io.stat", _io_v2),
    single("pids.current", Metric("threads")),
    single("pids.max", Metric("threads_max"), SLOW),
    *map(_pressure, ("cpu", "memory", "io")),
)

_V1: Final[Mapping[str, tuple[GroupFile, ...]]] = {
    "cpuacct": (
        single("cpuacct.usage", Metric(_CPU_TOTAL.name, 1e9, _CPU_TOTAL.labels)),
        pairs(
            "cpuacct.stat",
            {"user": Metric("cpu_user_seconds_total", 100), "system": Metric("cpu_system_seconds_total", 100)},
        ),
    ),
    "cpu": (
        pairs("cpu.stat", {"throttled_time": Metric(_THROTTLED, 1e9), **_PERIODS}),
        single("cpu.cfs_quota_us", Metric("spec_cpu_quota"), SLOW, unlimited=NOT_A_NUMBER),
        single("cpu.cfs_period_us", Metric("spec_cpu_period"), SLOW),
        single("cpu.shares", Metric("spec_cpu_shares"), SLOW),
    ),
    "memory": (
        single("memory.usage_in_bytes", Metric("memory_usage_bytes")),
        working_set("memory.usage_in_bytes", "total_inactive_file"),
        pairs(
            "memory.stat",
            {
                "total_rss": Metric("memory_rss"),
                "total_cache": Metric("memory_cache"),
                "total_swap": Metric("memory_swap"),
                **_faults("total_"),
            },
            SLOW,
        ),
        single("memory.max_usage_in_bytes", Metric("memory_max_usage_bytes"), SLOW),
        pairs("memory.oom_control", {"oom_kill": Metric("oom_events_total")}),
        single("memory.limit_in_bytes", Metric("spec_memory_limit_bytes"), SLOW),
    ),
    "blkio": (
        _io("blkio.throttle.io_service_bytes_recursive", _io_v1("_bytes")),
        _io("blkio.throttle.io_serviced_recursive", _io_v1("")),
    ),
    "pids": (single("pids.current", Metric("threads")), single("pids.max", Metric("threads_max"), SLOW)),
}


def _rows_of(layout: Layout, root: Path) -> tuple[GroupFile, ...]:
    """The rows of the tables that apply to one hierarchy."""
    if root == layout.unified:
        return V2
    here = [name for name, path in layout.controllers.items() if path == root]
    return tuple(row for name in here for row in _V1.get(name, ()))
