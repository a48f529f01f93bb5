"""Machine metrics from /proc, with node_exporter's names. To add a file, add a row to MACHINE.

Sources: proc(5), Documentation/admin-guide/iostats.rst, Documentation/accounting/psi.rst.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import re2

from manor.cantal.promql.arrays import Labels
from manor.cantal.sources.readers import SLOW, FileSource, Reading, floats, text_of
from manor.cantal.store.series import labels_of

KERNEL_TICKS: Final = os.sysconf("SC_CLK_TCK")
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
SECTOR_BYTES: Final = 512

_MODES = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal", "guest_user", "guest_nice")
_EVENTS = {
    b"intr": "node_intr_total",
    b"ctxt": "node_context_switches_total",
    b"btime": "node_boot_time_seconds",
    b"processes": "node_forks_total",
    b"procs_running": "node_procs_running",
    b"procs_blocked": "node_procs_blocked",
}
_EVENT = re.compile(rb"^(intr|ctxt|btime|processes|procs_running|procs_blocked) (\d+)", re.MULTILINE)


def parse_stat(text: bytes) -> Reading:
    """Shape: names of the cpu lines and numbers in each, names of the events."""
    rows = [line.split() for line in text[: text.index(b"\nintr ")].split(b"\n")][1:]
    modes = min(len(_MODES), len(rows[0]) - 1)
    ticks = floats(word for row in rows for word in row[1 : 1 + modes])
    names, numbers = zip(*_EVENT.findall(text), strict=True)
    shape = (tuple(row[0] for row in rows), modes, names)
    return Reading(shape, np.concatenate([ticks / KERNEL_TICKS, floats(numbers)]))


def _stat_labels(shape: tuple[Sequence[bytes], int, Sequence[bytes]]) -> list[Labels]:
    cpus, modes, events = shape
    found = []
    for name in cpus:
        for mode in _MODES[:modes]:
            guest = mode.startswith("guest_")
            metric = "node_cpu_guest_seconds_total" if guest else "node_cpu_seconds_total"
            found.append(labels_of(metric, cpu=text_of(name[3:]), mode=mode.removeprefix("guest_")))
    return found + [labels_of(_EVENTS[event]) for event in events]


def parse_loadavg(text: bytes) -> Reading:
    return Reading((), floats(text.split()[:3]))


def parse_meminfo(text: bytes) -> Reading:
    """Lines `Name:  12 kB` and `Name:  12`. Shape: name, and whether there is a unit."""
    lines = [line.split() for line in text.splitlines()]
    shape = tuple((words[0], len(words) > 2) for words in lines)
    return Reading(shape, floats(words[1] for words in lines) * np.array([1024 if unit else 1 for _, unit in shape]))


def _meminfo_labels(shape: Sequence[tuple[bytes, bool]]) -> list[Labels]:
    names = [(text_of(name).rstrip(":").replace("(", "_").rstrip(")"), unit) for name, unit in shape]
    return [labels_of(f"node_memory_{name}{'_bytes' if unit else ''}") for name, unit in names]


def parse_pairs(text: bytes) -> Reading:
    """Words `name number` one after the other."""
    words = text.split()
    return Reading(tuple(words[::2]), floats(words[1::2]))


def _matching(prefix: str, pattern: str) -> Callable[[Any], list[Labels | None]]:
    """Series for the names that match."""
    wanted = re2.compile(pattern)

    def labels(shape: Sequence[bytes]) -> list[Labels | None]:
        names = map(text_of, shape)
        return [labels_of(prefix + name) if wanted.fullmatch(name) else None for name in names]

    return labels


_TOTAL = re.compile(rb"^(some|full) .*total=(\d+)", re.MULTILINE)


def parse_pressure(text: bytes) -> Reading:
    names, numbers = zip(*_TOTAL.findall(text), strict=True)
    return Reading(names, floats(numbers) / 1e6)


def _pressure(resource: str) -> FileSource:
    names = {b"some": f"node_pressure_{resource}_waiting_seconds_total"}
    if resource != "cpu":  # of which `full` means nothing for a machine
        names[b"full"] = f"node_pressure_{resource}_stalled_seconds_total"

    def labels(shape: Sequence[bytes]) -> list[Labels | None]:
        return [labels_of(names[name]) if name in names else None for name in shape]

    return FileSource((f"pressure/{resource}",), parse_pressure, labels)


_DISK = tuple(
    f"node_disk_{name}"
    for name in """
    reads_completed_total reads_merged_total read_bytes_total read_time_seconds_total writes_completed_total
    writes_merged_total written_bytes_total write_time_seconds_total io_now io_time_seconds_total
    io_time_weighted_seconds_total discards_completed_total discards_merged_total discarded_sectors_total
    discard_time_seconds_total flush_requests_total flush_requests_time_seconds_total
    """.split()  # noqa: SIM905
)
_DISK_OVER = np.array([1000.0 if "seconds" in name else 1.0 for name in _DISK])
_DISK_TIMES = np.array([SECTOR_BYTES if "bytes" in name else 1 for name in _DISK])
PARTITION = re.compile(rb"(z?ram|loop|fd|(h|s|v|xv)d[a-z]|nvme\d+n\d+p)\d+")


def parse_diskstats(text: bytes) -> Reading:
    rows = [line.split() for line in text.splitlines()]
    rows = [row for row in rows if not PARTITION.fullmatch(row[2])]
    numbers = np.full((len(rows), len(_DISK)), np.nan)  # older kernels have fewer columns
    for values, row in zip(numbers, rows, strict=True):
        values[: len(row) - 3] = floats(row[3 : 3 + len(_DISK)])
    return Reading((tuple(row[2] for row in rows), len(_DISK)), (numbers * _DISK_TIMES / _DISK_OVER).ravel())


def _disk_labels(shape: tuple[Sequence[bytes], int]) -> list[Labels]:
    devices, width = shape
    return [labels_of(name, device=text_of(device)) for device in devices for name in _DISK[:width]]


RECEIVED: Final = ("bytes", "packets", "errs", "drop", "fifo", "frame", "compressed", "multicast")
SENT: Final = ("bytes", "packets", "errs", "drop", "fifo", "colls", "carrier", "compressed")


def parse_net_dev(text: bytes) -> Reading:
    """Shape: the interfaces."""
    lines = [line.rpartition(b":") for line in text.splitlines()[2:]]
    return Reading(tuple(name.strip() for name, _, _ in lines), floats(w for _, _, rest in lines for w in rest.split()))


def net_dev_source(ignored: Callable[[str], bool]) -> FileSource:
    def labels(interfaces: Sequence[bytes]) -> list[Labels | None]:
        names = [f"node_network_receive_{x}_total" for x in RECEIVED] + [
            f"node_network_transmit_{x}_total" for x in SENT
        ]
        return [
            None if ignored(text_of(device)) else labels_of(name, device=text_of(device))
            for device in interfaces
            for name in names
        ]

    return FileSource(("net/dev",), parse_net_dev, labels)


def parse_netstat(text: bytes) -> Reading:
    """Pairs of lines, `Tcp: Name Name`, `Tcp: 1 2`. Shape: the lines with the names."""
    lines = text.splitlines()
    return Reading(tuple(lines[::2]), floats(word for line in lines[1::2] for word in line.split()[1:]))


_NETSTAT = re2.compile(
    r"(.*_(InErrors|InErrs)|Ip_Forwarding|Ip(6|Ext)_(InOctets|OutOctets)|Icmp6?_(InMsgs|OutMsgs)|"
    r"TcpExt_(Listen.*|Syncookies.*|TCPSynRetrans|TCPTimeouts|TCPOFOQueue|TCPRcvQDrop)|"
    r"Tcp_(ActiveOpens|InSegs|OutSegs|OutRsts|PassiveOpens|RetransSegs|CurrEstab)|"
    r"Udp6?_(InDatagrams|OutDatagrams|NoPorts|RcvbufErrors|SndbufErrors))"
)


def _netstat_series(names: Sequence[str]) -> list[Labels | None]:
    return [labels_of(f"node_netstat_{name}") if _NETSTAT.fullmatch(name) else None for name in names]


def _netstat_labels(heads: Sequence[bytes]) -> list[Labels | None]:
    words = [text_of(head).split() for head in heads]
    return _netstat_series([f"{first.rstrip(':')}_{name}" for first, *names in words for name in names])


def _snmp6_labels(names: Sequence[bytes]) -> list[Labels | None]:
    """`Ip6InOctets` is `Ip6_InOctets`."""
    return _netstat_series([re.sub(r"^(\w*?6)", r"\1_", text_of(name)) for name in names])


def parse_sockstat(text: bytes) -> Reading:
    """Lines `TCP: inuse 5 mem 1`. Pages are also reported as bytes. Shape: (protocol, name) of each number."""
    names, numbers = [], []
    for line in text.splitlines():
        protocol, *words = line.split()
        for name, number in zip(words[::2], words[1::2], strict=True):
            names.append((protocol[:-1], name))
            numbers.append(float(number))
            if name == b"mem":
                names.append((protocol[:-1], b"mem_bytes"))
                numbers.append(float(number) * PAGE_BYTES)
    return Reading(tuple(names), np.array(numbers))


def _sockstat_labels(shape: Sequence[tuple[bytes, bytes]]) -> list[Labels]:
    return [labels_of(f"node_sockstat_{text_of(protocol)}_{text_of(name)}") for protocol, name in shape]


def parse_softnet(text: bytes) -> Reading:
    """Hexadecimal columns, one line per CPU."""
    rows = [line.split() for line in text.splitlines()]
    return Reading(len(rows), np.array([float(int(word, 16)) for row in rows for word in row[:3]]))


def parse_schedstat(text: bytes) -> Reading:
    """The last three numbers of a `cpu` line: ns running, ns waiting, timeslices."""
    rows = [line.split() for line in text.splitlines() if line.startswith(b"cpu")]
    numbers = floats(word for row in rows for word in row[-3:]).reshape(len(rows), 3) / np.array([1e9, 1e9, 1.0])
    return Reading(tuple(row[0][3:] for row in rows), numbers.ravel())


def _per_cpu(prefix: str, *names: str) -> Callable[[Any], list[Labels]]:
    def labels(shape: int | Sequence[bytes]) -> list[Labels]:
        cpus = map(str, range(shape)) if isinstance(shape, int) else map(text_of, shape)
        return [labels_of(f"{prefix}_{name}", cpu=cpu) for cpu in cpus for name in names]

    return labels


def parse_arp(text: bytes) -> Reading:
    """How many neighbours each interface has."""
    devices = sorted(line.split()[5] for line in text.splitlines()[1:])
    distinct = tuple(dict.fromkeys(devices))
    return Reading(distinct, np.array([float(devices.count(device)) for device in distinct]))


def parse_numbers(*texts: bytes) -> Reading:
    """Plain numbers, in one file or several."""
    return Reading((), floats(word for text in texts for word in text.split()))


def _fixed(*names: str) -> Callable[[Any], list[Labels | None]]:
    found = [labels_of(name) if name else None for name in names]
    return lambda _shape: found


MACHINE: Final[tuple[FileSource, ...]] = (
    FileSource(("stat",), parse_stat, _stat_labels, steady="node_cpu"),
    FileSource(("loadavg",), parse_loadavg, _fixed("node_load1", "node_load5", "node_load15")),
    FileSource(("meminfo",), parse_meminfo, _meminfo_labels),
    FileSource(("vmstat",), parse_pairs, _matching("node_vmstat_", r"(oom_kill|pgpg|pswp|pg.*fault).*")),
    *map(_pressure, ("cpu", "io", "memory", "irq")),
    FileSource(("diskstats",), parse_diskstats, _disk_labels, sparse=True),
    FileSource(("net/netstat",), parse_netstat, _netstat_labels),
    FileSource(("net/snmp",), parse_netstat, _netstat_labels),
    FileSource(("net/snmp6",), parse_pairs, _snmp6_labels),
    FileSource(("net/sockstat",), parse_sockstat, _sockstat_labels),
    FileSource(("net/sockstat6",), parse_sockstat, _sockstat_labels),
    FileSource(("sys/fs/file-nr",), parse_numbers, _fixed("node_filefd_allocated", "", "node_filefd_maximum")),
    FileSource(
        ("net/softnet_stat",),
        parse_softnet,
        _per_cpu("node_softnet", "processed_total", "dropped_total", "times_squeezed_total"),
        SLOW,
    ),
    FileSource(
        ("schedstat",),
        parse_schedstat,
        _per_cpu("node_schedstat", "running_seconds_total", "waiting_seconds_total", "timeslices_total"),
        SLOW,
    ),
    FileSource(
        ("sys/kernel/random/entropy_avail", "sys/kernel/random/poolsize"),
        parse_numbers,
        _fixed("node_entropy_available_bits", "node_entropy_pool_size_bits"),
        SLOW,
    ),
    FileSource(
        ("sys/net/netfilter/nf_conntrack_count", "sys/net/netfilter/nf_conntrack_max"),
        parse_numbers,
        _fixed("node_nf_conntrack_entries", "node_nf_conntrack_entries_limit"),
        SLOW,
    ),
    FileSource(
        ("net/arp",), parse_arp, lambda shape: [labels_of("node_arp_entries", device=text_of(d)) for d in shape], SLOW
    ),
)
