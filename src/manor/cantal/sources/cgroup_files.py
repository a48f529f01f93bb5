"""Tables that map cgroup v1 and v2 files to cAdvisor's metrics. To add a metric, add a row to V2 and _V1."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.machine import RECEIVED, SENT, parse_diskstats, parse_net_dev, parse_pressure
from manor.cantal.sources.readers import (
    NOT_A_NUMBER,
    SLOW,
    FileSource,
    Reading,
    floats,
    text_of,
)
from manor.cantal.store.series import labels_of
from manor.host.kernel.cgroups import Layout

DeviceName = Callable[[str], str]
GroupFile = Callable[[object, DeviceName], FileSource]


@dataclass(frozen=True)
class Metric:
    """A metric: its name without `container_`, its divisor and extra labels."""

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

    source = FileSource((file,), parse, lambda _shape: [metric.series()], period, sparse=bool(np.isnan(unlimited)))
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

    def row(_container: object, device_name: DeviceName) -> FileSource:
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


def files_of(layout: Layout, root: Path) -> tuple[GroupFile, ...]:
    """The rows of the tables that apply to one hierarchy."""
    if root == layout.unified:
        return V2
    here = [name for name, path in layout.controllers.items() if path == root]
    return tuple(row for name in here for row in _V1.get(name, ()))


def _network_labels(interfaces: Sequence[bytes], ignored: tuple[bytes, ...] = ()) -> list[Labels | None]:
    names = {"bytes": "bytes", "packets": "packets", "drop": "packets_dropped", "errs": "errors"}
    columns = [("receive", column) for column in RECEIVED] + [("transmit", column) for column in SENT]
    return [
        labels_of(f"container_network_{way}_{names[column]}_total", interface=text_of(interface))
        if column in names and interface != b"lo" and not interface.startswith(ignored)
        else None
        for interface in interfaces
        for way, column in columns
    ]


NETWORK: Final = FileSource(("net/dev",), parse_net_dev, _network_labels)
NO_NETWORK: Final = FileSource((), lambda: Reading((), np.zeros(0)), lambda _shape: [])


# -- the root cgroup, from /proc ---------------------------------------------------------------------------------------

_DISK_COLUMNS: Final = {  # of /proc/diskstats
    1: "reads_merged_total",
    3: "read_seconds_total",
    5: "writes_merged_total",
    7: "write_seconds_total",
    8: "io_current",
    9: "io_time_seconds_total",
    10: "io_time_weighted_seconds_total",
}


def _disk_labels(shape: tuple[Sequence[bytes], int]) -> list[Labels | None]:
    names = [_DISK_COLUMNS.get(column) for column in range(shape[1])]
    devices = [f"/dev/{text_of(device)}" for device in shape[0]]
    return [Metric(f"fs_{name}").series(device=device) if name else None for device in devices for name in names]


def _root_memory(text: bytes) -> Reading:
    kib = {name: float(value) for name, value in re.findall(rb"(MemTotal|MemFree|Inactive\(file\)): *(\d+)", text)}
    used = kib[b"MemTotal"] - kib[b"MemFree"]
    return Reading((), np.array([used, max(0, used - kib[b"Inactive(file)"])]) * 1024)


ROOT: Final = (
    FileSource(("net/dev",), parse_net_dev, lambda names: _network_labels(names, (b"veth", b"docker"))),
    FileSource(("diskstats",), parse_diskstats, _disk_labels, SLOW, sparse=True),
)
ROOT_MEMORY: Final = FileSource(  # the root of cgroup v2 has no memory.current
    ("meminfo",), _root_memory, lambda _: [Metric(f"memory_{name}_bytes").series() for name in ("usage", "working_set")]
)
