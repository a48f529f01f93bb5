"""Slow node_exporter collectors, read every fifth tick: file systems, network interfaces, RAID, clock and textfiles.

To add one, write a generator of samples and list it in `Hardware`.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
import shlex
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np

from manor.cantal import exposition
from manor.cantal.promql.arrays import Labels
from manor.cantal.sources import sysfs
from manor.cantal.sources.readers import NO_COLUMNS, SLOW, SeriesWriter, Tick
from manor.cantal.sources.sysfs import read_text
from manor.cantal.store.series import Columns, labels_of
from manor.config.files import decode_text
from manor.config.polling import wait_for
from manor.host.kernel.mounts import Mount, parse_mount

Sample: TypeAlias = tuple[Labels, float]
JOB: Final = ("job", "node")
Ignored: TypeAlias = Callable[[str], bool]

STATVFS_WITHIN_S: Final = 2.0
STATVFS_THREADS: Final = 4
TEXT_FILE_BYTES_MAX: Final = 16 << 20
PSEUDO_FILE_SYSTEMS: Final = frozenset(
    """
    autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs fusectl hugetlbfs iso9660 mqueue nsfs
    overlay proc procfs pstore rpc_pipefs securityfs selinuxfs squashfs erofs sysfs tracefs
    """.split()  # noqa: SIM905
)
PSEUDO_MOUNTS: Final = re.compile(r"/(dev|proc|sys|run/credentials|var/lib/docker|var/lib/containers/storage)($|/.*)")


class SlowWriter:
    """Writes a slow collector's samples, reusing series ids while the labels are unchanged."""

    def __init__(self) -> None:
        self._outlet = SeriesWriter()
        self._columns = NO_COLUMNS

    def put(self, tick: Tick, samples: Iterable[Sample]) -> None:
        found = list(samples)
        labels = tuple(tuple(sorted((*one, JOB))) for one, _ in found)
        if labels != self._columns.labels:
            self._columns = Columns(labels, SLOW)
        self._outlet.put(tick, self._columns, np.array([value for _, value in found], np.float64))


# -- file systems, which may hang --------------------------------------------------------------------------------------


class FileSystems:
    """File system usage. `statvfs` runs in threads; a mount that hangs for 2 s reports a device error."""

    def __init__(
        self, proc_root: Path, ignored: Ignored, statvfs: Callable[[str], os.statvfs_result] = os.statvfs
    ) -> None:
        # This maps a device's `major:minor` to its source and usage.
        self.by_device: dict[str, tuple[str, os.statvfs_result]] = {}
        # Prefer init's view: systemd's sandboxing makes /usr, /etc and /boot read-only for the agent alone.
        self._mounts = proc_root / ("1" if read_text(proc_root / "1/mountinfo") else "self") / "mountinfo"
        self._ignored = ignored
        self._statvfs = statvfs
        self._answers: dict[str, os.statvfs_result | None] = {}
        # This holds the start time of each `statvfs` call that has not returned yet.
        self._asked: dict[str, float] = {}
        self._slots = threading.Semaphore(STATVFS_THREADS)

    def read(self) -> Iterator[Sample]:
        """Yield the previous results and start new calls. Only the first read waits for them."""
        try:
            lines = self._mounts.read_text("utf-8", "surrogateescape").splitlines()
        except OSError:
            return
        mounts = {one.target: one for one in map(parse_mount, lines) if self._is_wanted(one)}
        first = not self._answers
        for target in mounts:
            if target not in self._asked:
                self._asked[target] = time.monotonic()
                threading.Thread(target=self._ask, args=(target,), name="statvfs", daemon=True).start()
        if first:
            wait_for(lambda: not self._asked, 0.1, 0.001)
        self._answers = {target: answer for target, answer in list(self._answers.items()) if target in mounts}
        self.by_device = {
            mount.device: (mount.source, usage)
            for target, mount in mounts.items()
            if (usage := self._answers.get(target))
        }
        for target, mount in mounts.items():
            asked = self._asked.get(target)
            hangs = asked is not None and time.monotonic() - asked > STATVFS_WITHIN_S
            if target in self._answers or hangs:
                yield from _space(mount, None if hangs else self._answers[target])

    def _is_wanted(self, mount: Mount) -> bool:
        pseudo = mount.fstype in PSEUDO_FILE_SYSTEMS or PSEUDO_MOUNTS.fullmatch(mount.target)
        return not pseudo and not self._ignored(mount.target)

    def _ask(self, target: str) -> None:
        with self._slots:
            try:
                answer: os.statvfs_result | None = self._statvfs(target)
            except OSError:
                answer = None
        self._answers[target] = answer
        self._asked.pop(target, None)


def _space(mount: Mount, facts: os.statvfs_result | None) -> Iterator[Sample]:
    labels = {"device": mount.source, "mountpoint": mount.target, "fstype": mount.fstype}
    yield labels_of("node_filesystem_device_error", labels), float(facts is None)
    # After an I/O error the kernel makes the superblock read-only and leaves the mount's own flags alone.
    requested, effective = "ro" in mount.options, not {"ro", "emergency_ro"}.isdisjoint(mount.super_options)
    yield labels_of("node_filesystem_readonly", labels), float(requested or effective)
    yield labels_of("node_filesystem_forced_readonly", labels), float(effective and not requested)
    if facts is None:
        return
    for name, value in {
        "size_bytes": facts.f_blocks * facts.f_frsize,
        "free_bytes": facts.f_bfree * facts.f_frsize,
        "avail_bytes": facts.f_bavail * facts.f_frsize,
        "files": facts.f_files,
        "files_free": facts.f_ffree,
    }.items():
        yield labels_of(f"node_filesystem_{name}", labels), float(value)


# -- files below /sys, and /proc/mdstat --------------------------------------------------------------------------------


def interfaces(sys_root: Path, ignored: Ignored) -> Iterator[Sample]:
    for path in sorted(Path(sys_root, "class", "net").glob("*")):
        device = path.name
        if ignored(device) or not (path / "operstate").exists():
            continue
        state = read_text(path / "operstate")
        facts = {name: read_text(path / name) for name in ("address", "broadcast", "duplex", "ifalias")}
        if flags := read_text(path / "flags"):
            # The lowest bit is IFF_UP.
            facts["adminstate"] = "up" if int(flags, 16) & 1 else "down"
        yield labels_of("node_network_info", facts, device=device, operstate=state), 1.0
        yield labels_of("node_network_up", device=device), float(state == "up")
        for name, file, times in (
            ("carrier", "carrier", 1),
            ("carrier_changes_total", "carrier_changes", 1),
            ("mtu_bytes", "mtu", 1),
            ("speed_bytes", "speed", 125_000),
        ):
            text = read_text(path / file)
            # The kernel reports an unknown speed as -1.
            if text.isdigit():
                yield labels_of(f"node_network_{name}", device=device), float(text) * times


_ARRAY = re.compile(r"^(md\S*) *: *(\w+)(.*)((?:\n[ \t]+\S.*)*)", re.MULTILINE)
# The numbers are missing if the action is DELAYED or PENDING.
_PROGRESS = re.compile(r"(recovery|resync|check|reshape|repair) *= *(?:\S+ *\((\d+)/)?")
ARRAY_STATES: Final = {"recovery": "recovering", "reshape": "recovering", "resync": "resync", "check": "check"}


def raid_arrays(text: str) -> Iterator[Sample]:
    """/proc/mdstat. Source: md(4)."""
    for device, activity, members, details in _ARRAY.findall(text):
        progress = _PROGRESS.search(details)
        current = ARRAY_STATES.get(progress[1], "resync") if progress else activity
        for state in ("active", "inactive", "recovering", "resync", "check"):
            yield labels_of("node_md_state", device=device, state=state), float(state == current)
        failed, spare = members.count("(F)"), members.count("(S)")
        if activity == "inactive":
            required = active = 0
        elif counts := re.search(r"\[(\d+)/(\d+)\]", details):
            required, active = map(int, counts.groups())
        else:
            # Arrays of the types raid0 and linear show no counts.
            required = members.count("[") - spare
            active = required - failed
        for state, count in (("active", active), ("failed", failed), ("spare", spare)):
            yield labels_of("node_md_disks", device=device, state=state), float(count)
        size = re.search(r"(\d+) blocks", details)
        blocks = float(size[1]) if size else 0.0
        yield labels_of("node_md_disks_required", device=device), float(required)
        yield labels_of("node_md_blocks", device=device), blocks
        yield labels_of("node_md_blocks_synced", device=device), float(progress[2] or 0) if progress else blocks


def udp_queues(proc_root: Path) -> Iterator[Sample]:
    """Yield the bytes queued in all UDP sockets."""
    for version, file in (("v4", "net/udp"), ("v6", "net/udp6")):
        if lines := read_text(proc_root / file).splitlines():
            sockets = [line.split(None, 5)[4].split(":") for line in lines[1:]]
            for column, queue in enumerate(("tx", "rx")):
                total = sum(int(sizes[column], 16) for sizes in sockets)
                yield labels_of("node_udp_queues", ip=version, queue=queue), float(total)


# -- the clock, the system ---------------------------------------------------------------------------------------------


class _Timex(ctypes.Structure):
    """struct timex of adjtimex(2)."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        *((name, ctypes.c_long) for name in ("offset", "freq", "maxerror", "esterror")),
        ("status", ctypes.c_int),
        *((name, ctypes.c_long) for name in ("constant", "precision", "tolerance", "seconds", "fraction", "tick")),
        *((name, ctypes.c_long) for name in ("ppsfreq", "jitter")),
        ("shift", ctypes.c_int),
        *((name, ctypes.c_long) for name in ("stabil", "jitcnt", "calcnt", "errcnt", "stbcnt")),
        ("tai", ctypes.c_int),
        ("padding", ctypes.c_int * 11),
    )


_LIBC = ctypes.CDLL(None, use_errno=True)
TIME_ERROR: Final = 5
STA_NANO: Final = 0x2000
# The kernel gives frequencies in parts per million, with 16 fractional bits.
SCALED_PPM: Final = 65_536e6


def clock() -> Iterator[Sample]:
    facts = _Timex()
    state = _LIBC.adjtimex(ctypes.byref(facts))
    if state >= 0:
        over = 1e9 if facts.status & STA_NANO else 1e6
        for name, value in {
            "sync_status": state != TIME_ERROR,
            "status": facts.status,
            "offset_seconds": facts.offset / over,
            "maxerror_seconds": facts.maxerror / 1e6,
            "estimated_error_seconds": facts.esterror / 1e6,
            "frequency_adjustment_ratio": 1 + facts.freq / SCALED_PPM,
            "loop_time_constant": facts.constant,
            "tick_seconds": facts.tick / 1e6,
            "tai_offset_seconds": facts.tai,
            "pps_frequency_hertz": facts.ppsfreq / SCALED_PPM,
            "pps_stability_hertz": facts.stabil / SCALED_PPM,
            "pps_jitter_seconds": facts.jitter / over,
            "pps_shift_seconds": facts.shift,
            "pps_jitter_total": facts.jitcnt,
            "pps_calibration_total": facts.calcnt,
            "pps_error_total": facts.errcnt,
            "pps_stability_exceeded_total": facts.stbcnt,
        }.items():
            yield labels_of(f"node_timex_{name}"), float(value)
    yield labels_of("node_time_seconds"), time.time()


OS_FACTS: Final = """
    build_id id id_like image_id image_version name pretty_name variant variant_id version version_codename
    version_id
    """.split()  # noqa: SIM905


def system(release: str) -> Iterator[Sample]:
    """`release` is the text of /etc/os-release."""
    names = platform.uname()
    domain = read_text(Path("/proc/sys/kernel/domainname"))
    labels = {"sysname": names.system, "release": names.release, "version": names.version, "machine": names.machine}
    yield labels_of("node_uname_info", labels | {"nodename": names.node, "domainname": domain}), 1.0
    pairs = dict(word.split("=", 1) for word in shlex.split(release, comments=True) if "=" in word)
    if pairs:
        yield labels_of("node_os_info", {name: pairs.get(name.upper(), "") for name in OS_FACTS}), 1.0


# -- textfile collector ------------------------------------------------------------------------------------------------


class TextFiles:
    """`*.prom` files, read when they have changed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files: dict[Path, tuple[int, list[Sample] | None]] = {}

    def read(self, tick: Tick) -> Iterator[Sample]:
        paths = sorted(self._directory.glob("*.prom")) if self._directory.is_dir() else []
        self._files = {path: known for path, known in self._files.items() if path in paths}
        for path in paths:
            try:
                facts = path.stat()
                if path not in self._files or self._files[path][0] != facts.st_mtime_ns:
                    self._files[path] = facts.st_mtime_ns, self._parsed(path, facts, tick)
            except OSError:
                continue
            samples = self._files[path][1]
            if samples is not None:
                yield labels_of("node_textfile_mtime_seconds", file=os.fspath(path)), facts.st_mtime_ns / 1e9
                yield from samples
        if self._directory.is_dir():
            failed = any(samples is None for _, samples in self._files.values())
            yield labels_of("node_textfile_scrape_error"), float(failed)

    def _parsed(self, path: Path, facts: os.stat_result, tick: Tick) -> list[Sample] | None:
        # Reading a FIFO would block.
        if not stat.S_ISREG(facts.st_mode) or facts.st_size > TEXT_FILE_BYTES_MAX:
            return None
        try:
            meanings, samples = exposition.read(decode_text(path.read_bytes(), "strict"))
        except ValueError:
            return None
        tick.table.meanings |= meanings
        return [
            (labels_of(one.name, exposition.exported(one.labels, ("job", "instance"))), one.value) for one in samples
        ]


# -- the table ---------------------------------------------------------------------------------------------------------


class Hardware:
    """Runs the slow collectors, spread over the ticks."""

    def __init__(
        self, proc_root: Path, sys_root: Path, text_files: Path, *, ignored_interface: Ignored, ignored_mount: Ignored
    ) -> None:
        files, file_systems = TextFiles(text_files), FileSystems(proc_root, ignored_mount)
        self.file_systems = file_systems
        release = read_text(Path("/etc/os-release")) or read_text(Path("/usr/lib/os-release"))
        self._readers: tuple[tuple[str, Callable[[Tick], Iterable[Sample]], SlowWriter], ...] = tuple(
            (name, read, SlowWriter())
            for name, read in {
                "filesystem": lambda _tick: file_systems.read(),
                "netclass": lambda _tick: interfaces(sys_root, ignored_interface),
                "mdadm": lambda _tick: raid_arrays(read_text(proc_root / "mdstat") + "\n"),
                "sensors": lambda _tick: sysfs.sensors(sys_root),
                "clock": lambda _tick: clock(),
                "system": lambda _tick: system(release),
                "textfile": files.read,
                "edac": lambda _tick: sysfs.edac(sys_root),
                "bonding": lambda _tick: sysfs.bonding(sys_root),
                "cpufreq": lambda _tick: sysfs.cpu_frequency(sys_root),
                "powersupply": lambda _tick: sysfs.power_supplies(sys_root),
                "disks": lambda _tick: sysfs.disks(proc_root, sys_root),
                "udp_queues": lambda _tick: udp_queues(proc_root),
            }.items()
        )

    def scan(self, tick: Tick, guarded: Callable[[str, Callable[[], None]], None]) -> None:
        for phase, (name, read, slow) in enumerate(self._readers):
            if tick.is_due(phase):
                guarded(name, lambda read=read, slow=slow: slow.put(tick, read(tick)))  # type: ignore[misc]
